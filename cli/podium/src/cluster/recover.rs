//! `podium cluster recover`: forces a new cluster from one surviving voter after quorum loss.
//!
//! It first reports the missing voters and the possible data loss, and changes nothing until they are named.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::recovery::{LOST_PARAMETER, PATH, QuorumReport};
use podium_types::object;
use serde_json::{Value, json};

use super::objects::MACHINES;
use crate::confirm::Confirmation;
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

/// Timeout for the node's restart, which takes seconds, or longer under emulation.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// The other voters report a conflict a few seconds before the odd one has stopped and restarted.
const DIVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Poll interval.
const PAUSE: Duration = Duration::from_millis(500);

/// Options of `podium cluster recover`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: ClusterArgs,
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
    let api = options.at.api(dir)?;
    if let Some(name) = &options.keep {
        return keep_history(&api, name, options.confirmation);
    }
    let found = survey(api.read(PATH)?)?;
    if let Some(obstacle) = found.obstacle() {
        bail!(obstacle);
    }
    if options.lost.is_empty() {
        return output::print_result(&json!(found), known(&found) + &advice(&found));
    }
    progress::note(known(&found));
    if found.damaged.contains(&found.node) && !options.accept_data_loss {
        bail!(
            "nothing was changed: recovering from the damaged store of {} needs --accept-data-loss",
            found.node
        );
    }
    options.confirmation.warn(&[format!(
        "writes that only {} received are lost for ever",
        options.lost.join(", ")
    )])?;
    let path = format!("{PATH}?{LOST_PARAMETER}={}", options.lost.join(","));
    // One address may front several machines.
    let survivor = survey(api.send("POST", &path, &Value::Null)?)?.node;
    let begun = Instant::now();
    // The node may still be starting.
    let leader = || api.read(PATH).and_then(survey).ok().and_then(|now| now.leader);
    let what = format!("recovering on {survivor} without {}", options.lost.join(", "));
    progress::during(&what, || {
        progress::until(RECOVERY_TIMEOUT, PAUSE, || {
            Ok(leader().filter(|leader| *leader == survivor))
        })
    })?
    .ok_or_else(|| {
        ExitReason::Late.because(format!(
            "timed out waiting for {survivor} to become the leader; check its console"
        ))
    })?;
    let seconds = begun.elapsed().as_secs_f64();
    let words = format!("The cluster accepts writes again after {seconds:.0} s.");
    output::print_result(&json!({"leader": survivor, "lost": options.lost}), words)
}

/// Recovers the quorum from `name` if that has diverged. Otherwise, the diverged voters discard their histories.
fn keep_history(api: &Api, name: &str, confirmation: Confirmation) -> anyhow::Result<()> {
    let mut servers = api.split()?;
    // The last route to a voter wins. A healthy server is the best, because a diverged one restarts or stops serving the API.
    servers.sort_by_cached_key(is_healthy);
    let found = progress::during("looking for diverged voters", || {
        progress::until(DIVERGENCE_TIMEOUT, PAUSE, || Ok(find_divergence(&servers)))
    })?;
    let Divergence { voters, mut diverged } = found.context(
        "no voter that responds has diverged; `podium why` names such a voter, and --endpoint selects it",
    )?;
    ensure!(voters.contains(name), "--keep: {name} is not a voter");
    if diverged.contains_key(name) {
        diverged.retain(|node, _| node == name);
    }
    for (node, (server, report)) in &diverged {
        let lost = if node == name { report.format_others() } else { node.clone() };
        progress::note(format!(
            "{node} is at revision {}. The changes that only {lost} received will be lost.",
            report.revision
        ));
        confirmation.require(&format!("Keep the history of {name}?"))?;
        let path = format!("{PATH}?{LOST_PARAMETER}={lost}&machine={node}");
        let response = survey(server.send("POST", &path, &Value::Null)?)?;
        if response.here.contains(node) {
            wait_until_led(server, node)?;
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
    let mut found = Divergence { voters: BTreeSet::new(), diverged: BTreeMap::new() };
    for server in servers {
        for report in survey_machines(server) {
            found.voters.extend(report.here.iter().chain(&report.missing).cloned());
            if report.diverged {
                found.diverged.insert(report.node.clone(), (server, report));
            }
        }
    }
    if found.diverged.is_empty() { None } else { Some(found) }
}

/// Collects the reports of the machines that act as voters and that this server can reach.
fn survey_machines(server: &Api) -> Vec<QuorumReport> {
    let Ok(own) = server.read(PATH).and_then(survey) else { return Vec::new() };
    let mut names: BTreeSet<String> = own.here.iter().chain(&own.missing).cloned().collect();
    // A cluster that was rolled back lists later voters as workers. A true worker refuses the request.
    if own.leader.is_some()
        && let Ok(machines) = server.items(MACHINES)
    {
        names.extend(machines.iter().map(|machine| object::name(machine).to_owned()));
    }
    names.iter().filter_map(|name| survey_machine(server, name).ok()).collect()
}

fn survey_machine(server: &Api, name: &str) -> anyhow::Result<QuorumReport> {
    server.read(&format!("{PATH}?machine={}", escaped(name))).and_then(survey)
}

fn is_healthy(server: &Api) -> bool {
    server.read(PATH).and_then(survey).is_ok_and(|report| !report.diverged)
}

fn wait_until_led(server: &Api, voter: &str) -> anyhow::Result<()> {
    let find_leader = || {
        let Ok(report) = survey_machine(server, voter) else { return Ok(None) };
        let is_repaired = !report.diverged && !report.damaged.contains(&report.node);
        Ok(if is_repaired { report.leader } else { None })
    };
    let leader = progress::during(&format!("waiting for {voter}"), || {
        progress::until(RECOVERY_TIMEOUT, PAUSE, find_leader)
    })?;
    leader.map(drop).ok_or_else(|| {
        ExitReason::Late.because(format!("timed out waiting for {voter}; check its console"))
    })
}

fn survey(said: Value) -> anyhow::Result<QuorumReport> {
    serde_json::from_value(said).context("parse the node's quorum report")
}

fn known(survey: &QuorumReport) -> String {
    let QuorumReport { here, missing, since, revision, node, damaged, .. } = survey;
    let since = since.as_deref().unwrap_or("a moment ago");
    let mut report = format!("reachable  {}\nmissing    {}\n", here.join(", "), missing.join(", "));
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
            false => format!(
                "{node} has all data up to revision {revision}. Recovery discards later writes: those in flight when the other voters\nfailed, or all that they committed while {node} was down or partitioned.\n"
            ),
        }
}

fn advice(survey: &QuorumReport) -> String {
    let damaged_peers = survey.damaged.iter().filter(|name| **name != survey.node);
    let mut missing =
        survey.missing.iter().chain(damaged_peers).cloned().collect::<Vec<_>>().join(",");
    if survey.damaged.contains(&survey.node) {
        missing.push_str(" --accept-data-loss");
    }
    format!(
        "\nRepair the missing voters if you can: the cluster resumes once a majority is back. Otherwise, recover without them:\n\n    podium cluster recover --lost {missing}\n\nMake sure that they are off or can reach {node}, or they will continue as a separate cluster. They can rejoin\nat any time as new machines, which deletes any data that only they have.\n",
        node = survey.node,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_report_lists_missing_voters_and_next_command() {
        let survey = QuorumReport {
            node: "n1".to_owned(),
            since: Some("2026-11-21T10:34:26Z".to_owned()),
            here: vec!["n1".to_owned()],
            missing: vec!["n2".to_owned(), "n3".to_owned()],
            revision: 4711,
            ..QuorumReport::default()
        };
        let said = known(&survey) + &advice(&survey);
        for words in [
            "missing    n2, n3\n",
            "since 2026-11-21T10:34:26Z,",
            "revision 4711",
            "\n    podium cluster recover --lost n2,n3\n",
        ] {
            assert!(said.contains(words), "{words:?} in {said}");
        }
        let survey = QuorumReport { damaged: vec!["n1".to_owned()], ..survey };
        let report = known(&survey) + &advice(&survey);
        assert!(report.contains("n1 is damaged") && !report.contains("has all data"), "{report}");
        assert!(report.contains("--lost n2,n3 --accept-data-loss"), "{report}");
    }
}
