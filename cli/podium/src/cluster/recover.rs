//! `podium cluster recover`: forces a new cluster from one surviving voter or learner after quorum loss.
//!
//! It first reports the missing voters and the possible data loss, and changes nothing until they are named.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::recovery::{LOST_PARAMETER, PATH, QuorumReport};
use podium_remedy::remedy;
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};
use podium_types::object;
use serde_json::{Value, json};

use super::objects::MACHINES;
use super::volumes::VOLUMES;
use crate::confirm::Confirmation;
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

/// Timeout for the node's restart, which takes seconds, or longer under emulation.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// The other voters report a conflict a few seconds before the odd one has stopped and restarted.
const DIVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `podium cluster recover`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Comma-separated names of all unreachable voters. If omitted, they are only listed.
    #[arg(long, value_delimiter = ',')]
    lost: Vec<String>,
    /// After voters were rolled back and their histories have diverged, keep the history of this voter.
    #[arg(long, value_name = "NAME", conflicts_with = "lost")]
    keep: Option<String>,
    /// Recover even from a voter whose store is damaged, which loses acknowledged writes.
    #[arg(long, requires = "lost")]
    accept_data_loss: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Reports the quorum status, or performs the recovery.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    if let Some(name) = &options.keep {
        return keep_history(&api, name, options.confirmation);
    }
    let report = parse_report(api.read(PATH)?)?;
    if let Some(obstacle) = report.obstacle() {
        bail!(obstacle + &suggest_removal(&report, &options.lost));
    }
    if options.lost.is_empty() {
        let advice = describe_options(&report, &options.cluster.format_endpoint());
        return output::print_result(&json!(report), describe_state(&report) + &advice);
    }
    progress::note(describe_state(&report));
    if report.damaged.contains(&report.node) && !options.accept_data_loss {
        bail!(
            "nothing was changed: recovering from the damaged store of {} needs --accept-data-loss",
            report.node
        );
    }
    let lost = options.lost.join(", ");
    let warnings = [
        format!("writes that only {lost} received are lost for ever"),
        "keys, users and tokens that those writes revoked are valid again, so check `podium key list` afterwards".to_owned(),
        "volumes that those writes created lose their claims; `podium volume adopt` lists them once their machines run".to_owned(),
        format!("the pods of {lost} are replaced"),
        format!(
            "pods with replicated volumes restart, and a volume with a replica on {lost} stays closed until that \
             machine returns or you choose another replica"
        ),
    ];
    if report.is_from_learner() {
        // The only voter needs no quorum, so it would continue as a second cluster.
        warnings.iter().for_each(|warning| progress::note(format!("podium: warning: {warning}")));
        options.confirmation.require(&format!("Is {lost} powered off?"))?;
    } else {
        options.confirmation.warn(&warnings)?;
    }
    let path = format!("{PATH}?{LOST_PARAMETER}={}", options.lost.join(","));
    // One address may front several machines.
    let survivor = parse_report(api.send("POST", &path, &Value::Null)?)?.node;
    let started = Instant::now();
    // The node may still be starting.
    let find_leader =
        || api.read(PATH).and_then(parse_report).ok().and_then(|report| report.leader);
    let activity = format!("recovering on {survivor} without {lost}");
    progress::during(&activity, || {
        progress::until(RECOVERY_TIMEOUT, POLL_INTERVAL, || {
            Ok(find_leader().filter(|leader| *leader == survivor))
        })
    })?
    .ok_or_else(|| {
        ExitReason::Late.because(format!(
            "timed out waiting for {survivor} to become the leader; check its console"
        ))
    })?;
    let seconds = started.elapsed().as_secs_f64();
    // The recovery has succeeded even if this fails, and `podium why` reports the volumes too.
    let volumes: Vec<ReplicatedVolume> = api.items_as(VOLUMES).unwrap_or_default();
    let summary = format!(
        "The cluster accepts writes again after {seconds:.0} s. Once the nodes {lost} are NotReady, usually within a minute, `podium why` shows what still waits for them. \
         {survivor} is now the only voter, and a single point of failure until `podium cluster voters` lists three voters.{}{}",
        describe_kubeconfig_update(&api, &report),
        describe_closed_volumes(&volumes, &options.lost)
    );
    output::print_result(&json!({"leader": survivor, "lost": options.lost}), summary)
}

/// Tells a user whose cluster has a leader how to continue without the machines that they have named.
fn suggest_removal(report: &QuorumReport, lost: &[String]) -> String {
    let others = lost.iter().filter(|name| report.leader.is_some() && !report.here.contains(name));
    let suggest = |name| {
        remedy!(". If {name} is lost: `podium machine remove {name} --powered-off`", name)
            .to_string()
    };
    others.map(suggest).collect()
}

/// After a learner has taken over, says how to replace the lost voter's address in a kubeconfig.
fn describe_kubeconfig_update(api: &Api, report: &QuorumReport) -> String {
    if !report.is_from_learner() {
        return String::new();
    }
    let url = api.url();
    remedy!(
        " If your kubeconfig names the lost machine, run `podium kubeconfig --merge --name {name} --endpoint {address}`.",
        name = api.context().name,
        address = url.trim_start_matches("https://")
    ).to_string()
}

/// Names the volumes that wait for one of the `lost` machines, each with the command that continues without it.
fn describe_closed_volumes(volumes: &[ReplicatedVolume], lost: &[String]) -> String {
    let mut commands = String::new();
    for volume in volumes.iter().filter(|volume| volume.suspension().is_some()) {
        let (on_lost, on_others): (Vec<&CopyOrder>, Vec<&CopyOrder>) =
            volume.spec.members().partition(|copy| lost.contains(&copy.node_name));
        let survivor = on_others.iter().find(|copy| volume.status.in_sync.contains(&copy.id));
        if let Some(survivor) = survivor.filter(|_| !on_lost.is_empty()) {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            commands += &format!(
                "\n    podium volume accept-loss {name} --keep {}    # {}",
                survivor.node_name, volume.spec.claim
            );
        }
    }
    if commands.is_empty() {
        return commands;
    }
    format!(
        "\n\nThese volumes are closed, because a lost machine may have newer writes. They resume if it returns. To continue \
         without those writes:\n{commands}"
    )
}

/// Resolves diverged voter histories in favour of the voter `name`. If that voter has diverged, the quorum is recovered
/// from it. Otherwise, each diverged voter discards its own history.
fn keep_history(api: &Api, name: &str, confirmation: Confirmation) -> anyhow::Result<()> {
    let mut servers = api.split()?;
    // The last route to a voter wins. A healthy server is the best, because a diverged one restarts or stops serving
    // the API.
    servers.sort_by_cached_key(is_healthy);
    let divergence = progress::during("looking for diverged voters", || {
        progress::until(DIVERGENCE_TIMEOUT, POLL_INTERVAL, || Ok(find_divergence(&servers)))
    })?;
    let Divergence { voters, mut diverged } = divergence.context(
        "no voter that responds has diverged; `podium why` names such a voter, and --endpoint selects it",
    )?;
    ensure!(voters.contains(name), "--keep: {name} is not a voter");
    if diverged.contains_key(name) {
        diverged.retain(|node, _| node == name);
    }
    for (node, (server, report)) in &diverged {
        let discarded_voters = if node == name { report.format_others() } else { node.clone() };
        progress::note(format!(
            "{node} is at revision {}. The changes that only {discarded_voters} received will be lost.",
            report.revision
        ));
        confirmation.require(&format!("Keep the history of {name}?"))?;
        let path = format!("{PATH}?{LOST_PARAMETER}={discarded_voters}&machine={node}");
        let response = parse_report(server.send("POST", &path, &Value::Null)?)?;
        if response.here.contains(node) || node == name {
            wait_for_leader(server, node)?;
        } else {
            progress::note(format!("{node} is now a worker."));
        }
    }
    output::print_result(
        &json!({"kept": name}),
        format!("The cluster continues with the history of {name}."),
    )
}

struct Divergence<'a> {
    /// The voters of all histories.
    voters: BTreeSet<String>,
    /// The diverged voters by name, each with a server that reaches it.
    diverged: BTreeMap<String, (&'a Api, QuorumReport)>,
}

fn find_divergence(servers: &[Api]) -> Option<Divergence<'_>> {
    let mut divergence = Divergence { voters: BTreeSet::new(), diverged: BTreeMap::new() };
    for server in servers {
        for report in collect_reports(server) {
            divergence.voters.extend(report.here.iter().chain(&report.missing).cloned());
            if report.diverged {
                // A learner is not among the voters, but its history can be kept too.
                divergence.voters.insert(report.node.clone());
                divergence.diverged.insert(report.node.clone(), (server, report));
            }
        }
    }
    if divergence.diverged.is_empty() { None } else { Some(divergence) }
}

/// Collects the reports of the machines that act as voters and that this server can reach.
fn collect_reports(server: &Api) -> Vec<QuorumReport> {
    let Ok(server_report) = server.read(PATH).and_then(parse_report) else { return Vec::new() };
    let mut names: BTreeSet<String> =
        server_report.here.iter().chain(&server_report.missing).cloned().collect();
    // A cluster that was rolled back lists later voters as workers. A true worker refuses the request.
    if server_report.leader.is_some()
        && let Ok(machines) = server.items(MACHINES)
    {
        names.extend(machines.iter().map(|machine| object::name(machine).to_owned()));
    }
    names.iter().filter_map(|name| read_machine_report(server, name).ok()).collect()
}

fn read_machine_report(server: &Api, name: &str) -> anyhow::Result<QuorumReport> {
    server.read(&format!("{PATH}?machine={}", escaped(name))).and_then(parse_report)
}

fn is_healthy(server: &Api) -> bool {
    server.read(PATH).and_then(parse_report).is_ok_and(|report| !report.diverged)
}

fn wait_for_leader(server: &Api, voter: &str) -> anyhow::Result<()> {
    let find_leader = || {
        let Ok(report) = read_machine_report(server, voter) else { return Ok(None) };
        let is_repaired = !report.diverged && !report.damaged.contains(&report.node);
        Ok(if is_repaired { report.leader } else { None })
    };
    let leader = progress::during(&format!("waiting for {voter}"), || {
        progress::until(RECOVERY_TIMEOUT, POLL_INTERVAL, find_leader)
    })?;
    leader.map(drop).ok_or_else(|| {
        ExitReason::Late.because(format!("timed out waiting for {voter}; check its console"))
    })
}

fn parse_report(response: Value) -> anyhow::Result<QuorumReport> {
    serde_json::from_value(response).context("parse the node's quorum report")
}

/// Lists the reachable, missing and damaged voters, and says which writes a recovery would discard.
fn describe_state(quorum: &QuorumReport) -> String {
    let QuorumReport { here, missing, since, revision, node, damaged, .. } = quorum;
    let since = since.as_deref().unwrap_or("a moment ago");
    let mut reachable = here.clone();
    reachable.extend(quorum.is_from_learner().then(|| format!("{node} (learner)")));
    let mut report =
        format!("reachable  {}\nmissing    {}\n", reachable.join(", "), missing.join(", "));
    if !damaged.is_empty() {
        report += &format!("damaged    {}\n", damaged.join(", "));
    }
    report += &format!(
        "no leader  since {since}, or longer if {node} booted then; writes are unavailable\n\n"
    );
    report
        + &match damaged.contains(node) {
            true => format!(
                "The store of {node} is damaged, and has data only up to revision {revision}. Recovery discards all later writes, including\nacknowledged ones, and reverts the cluster to that state. Another voter or a backup may have more.\n"
            ),
            false if quorum.is_from_learner() => format!(
                "{node} has a copy of the store up to revision {revision}, which was last known to be complete at {}.\nObjects that were created, changed or deleted after that may return to their earlier state. The volumes of {node} keep their data.\n",
                quorum.synced.as_deref().unwrap_or("an unknown time")
            ),
            false => format!(
                "{node} has all data up to revision {revision}. Recovery discards later writes: those in flight when the other voters\nfailed, or all that they committed while {node} was down or partitioned.\n"
            ),
        }
}

/// Explains how to repair the quorum, or to recover without the missing voters. `endpoint` is the user's option, if any.
fn describe_options(quorum: &QuorumReport, endpoint: &str) -> String {
    let damaged_peers = quorum.damaged.iter().filter(|name| **name != quorum.node);
    let mut missing =
        quorum.missing.iter().chain(damaged_peers).cloned().collect::<Vec<_>>().join(",");
    if quorum.damaged.contains(&quorum.node) {
        missing.push_str(" --accept-data-loss");
    }
    format!(
        "\nRepair the missing voters if you can: the cluster resumes once a majority is back. Otherwise, recover without them:\n\n    podium cluster recover --lost {missing}{endpoint}\n\nMake sure that they are off or can reach {node}, or they will continue as a separate cluster. They can rejoin\nat any time with their volumes, and then discard the changes to objects that only they have.\n",
        node = quorum.node,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_report_lists_missing_voters_and_next_command() {
        let parse_report = QuorumReport {
            node: "n1".to_owned(),
            since: Some("2026-11-21T10:34:26Z".to_owned()),
            here: vec!["n1".to_owned()],
            missing: vec!["n2".to_owned(), "n3".to_owned()],
            revision: 4711,
            ..QuorumReport::default()
        };
        let said = describe_state(&parse_report) + &describe_options(&parse_report, "");
        for words in [
            "missing    n2, n3\n",
            "since 2026-11-21T10:34:26Z,",
            "revision 4711",
            "\n    podium cluster recover --lost n2,n3\n",
        ] {
            assert!(said.contains(words), "{words:?} in {said}");
        }
        let parse_report = QuorumReport { damaged: vec!["n1".to_owned()], ..parse_report };
        let report = describe_state(&parse_report) + &describe_options(&parse_report, "");
        assert!(report.contains("n1 is damaged") && !report.contains("has all data"), "{report}");
        assert!(report.contains("--lost n2,n3 --accept-data-loss"), "{report}");
    }

    #[test]
    fn report_of_a_learner_says_how_old_its_copy_is() {
        let learner = QuorumReport {
            node: "n2".to_owned(),
            missing: vec!["n1".to_owned()],
            synced: Some("2026-11-21T10:34:26Z".to_owned()),
            ..QuorumReport::default()
        };
        let report = describe_state(&learner) + &describe_options(&learner, " --endpoint 10.0.0.2");
        for words in [
            "reachable  n2 (learner)\n",
            "complete at 2026-11-21T10:34:26Z.",
            "podium cluster recover --lost n1 --endpoint 10.0.0.2\n",
        ] {
            assert!(report.contains(words), "{words:?} in {report}");
        }
    }
}
