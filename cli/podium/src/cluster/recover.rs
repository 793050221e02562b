//! `podium cluster recover`: forces a new cluster from one surviving voter after quorum loss.
//!
//! It first reports the missing voters and the possible data loss, and changes nothing until they are named.

use std::collections::BTreeMap;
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
    let ask = |server: &Api, voter: &str| {
        server.read(&format!("{PATH}?machine={}", escaped(voter))).and_then(survey)
    };
    let servers = api.split()?;
    let mut diverged: BTreeMap<String, (&Api, QuorumReport)> = BTreeMap::new();
    for server in &servers {
        let Ok(own) = server.read(PATH).and_then(survey) else { continue };
        let reports =
            own.here.iter().chain(&own.missing).filter_map(|voter| ask(server, voter).ok());
        diverged.extend(
            reports
                .filter(|report| report.diverged)
                .map(|report| (report.node.clone(), (server, report))),
        );
    }
    let has_released = diverged.is_empty() && release_unlisted_voters(api, name, confirmation)?;
    ensure!(
        has_released || !diverged.is_empty(),
        "no voter that responds has diverged; `podium why` names such a voter, and --endpoint selects it"
    );
    if diverged.contains_key(name) {
        diverged.retain(|node, _| node == name);
    }
    for (node, (server, report)) in &diverged {
        ensure!(
            report.here.iter().chain(&report.missing).any(|voter| voter == name),
            "--keep: {name} is not a voter"
        );
        let lost = if node == name { report.format_others() } else { node.clone() };
        progress::note(format!(
            "{node} has stopped at revision {}. The changes that only {lost} received will be lost.",
            report.revision
        ));
        confirmation.require(&format!("Keep the history of {name}?"))?;
        server.send(
            "POST",
            &format!("{PATH}?{LOST_PARAMETER}={lost}&machine={node}"),
            &Value::Null,
        )?;
        let find_leader = || {
            Ok(ask(server, node)
                .ok()
                .filter(|now| !now.diverged && !now.damaged.contains(node))
                .and_then(|now| now.leader))
        };
        let leader = progress::during(&format!("waiting for {node}"), || {
            progress::until(RECOVERY_TIMEOUT, PAUSE, find_leader)
        })?;
        leader.ok_or_else(|| {
            ExitReason::Late.because(format!("timed out waiting for {node}; check its console"))
        })?;
    }
    output::print_result(
        &json!({"kept": name}),
        format!("The cluster continues with the history of {name}."),
    )
}

/// Makes workers of the machines that became voters after the state to which the cluster was rolled back. Returns whether there were any.
fn release_unlisted_voters(
    api: &Api,
    kept: &str,
    confirmation: Confirmation,
) -> anyhow::Result<bool> {
    let cluster = survey(api.read(PATH)?)?;
    if cluster.leader.is_none() {
        return Ok(false);
    }
    let is_voter =
        |name: &str| cluster.here.iter().chain(&cluster.missing).any(|voter| voter == name);
    let locate = |name: &str| format!("{PATH}?machine={}", escaped(name));
    let machines = api.items(MACHINES)?;
    let workers = machines.iter().map(object::name).filter(|name| !is_voter(name));
    // A true worker refuses this request with status 400.
    let reports = workers.filter_map(|name| api.read(&locate(name)).and_then(survey).ok());
    let unlisted: Vec<QuorumReport> = reports.filter(|report| report.leader.is_none()).collect();
    for QuorumReport { node, revision, .. } in &unlisted {
        ensure!(
            is_voter(kept),
            "--keep: {kept} is not a voter of the running cluster. To continue from the history of {node}, power off the voters, and \
             run `podium cluster recover` with its address as --endpoint"
        );
        progress::note(format!(
            "{node} has stopped at revision {revision}. The changes that only it received will be lost."
        ));
        confirmation.require(&format!("Keep the history of {kept}?"))?;
        api.send("POST", &format!("{PATH}?{LOST_PARAMETER}={node}&machine={node}"), &Value::Null)?;
        let has_left = || Ok(api.get(&locate(node)).ok().filter(|response| response.status == 400));
        let left = progress::during(&format!("waiting for {node}"), || {
            progress::until(RECOVERY_TIMEOUT, PAUSE, has_left)
        })?;
        left.ok_or_else(|| {
            ExitReason::Late.because(format!("timed out waiting for {node}; check its console"))
        })?;
    }
    Ok(!unlisted.is_empty())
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
