//! `podium cluster voters`, `promote`, `demote` and `replace`: control-plane membership.
//!
//! The cluster selects its voters from the eligible machines. These commands only set a Machine's `spec.voting`, and the leader changes the
//! membership when it is safe.

use std::path::Path;

use podium_client::conditions::is_ready;
use podium_init::recovery::{self, QuorumReport};
use podium_types::kinds::podium::machine::is_expelled;
use serde::Serialize;
use serde_json::{Value, json};

use super::machine::MachineArgs;
use super::objects::{MACHINES, NODES, leader, text, votes};
use crate::connect::{Api, ClusterArgs};
use crate::output;

/// A change of a machine's voter eligibility.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterAction {
    /// Prefer the machine as a voter.
    Promote,
    /// Make the machine ineligible.
    Demote,
    /// Replace the voter with another machine.
    Replace,
}

impl VoterAction {
    /// Returns the `spec.voting` value and a description of its effect.
    fn told(self) -> (&'static str, &'static str) {
        match self {
            Self::Promote => ("Preferred", "will become the next voter"),
            Self::Demote => ("Denied", "will stop being a voter once a replacement is available"),
            Self::Replace => (
                "Reserve",
                "will be replaced, and will be a voter again only if no other machine is eligible",
            ),
        }
    }
}

/// The voter membership report.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VoterReport<'a> {
    machines: Vec<VoterRow<'a>>,
    voters: usize,
    ready_voters: usize,
    /// The number of further voter failures tolerated; `None` without quorum.
    may_fail: Option<usize>,
}

#[derive(Debug, Serialize)]
struct VoterRow<'a> {
    name: &'a str,
    role: &'static str,
    ready: bool,
    /// The value of `spec.voting`.
    voting: &'a str,
    zone: &'a str,
}

/// Prints the voters and each machine's eligibility.
pub(crate) fn list(dir: &Path, at: &ClusterArgs) -> anyhow::Result<()> {
    let api = at.api(dir)?;
    let (machines, nodes) = (api.items(MACHINES)?, api.items(NODES)?);
    let quorum = read_quorum(&api)?;
    let leader = quorum.as_ref().map_or_else(|| leader(&api), |quorum| quorum.leader.clone());
    let mut seats = seats(&machines, &nodes, &leader.unwrap_or_default(), quorum.as_ref());
    if api.is_stale() {
        seats.may_fail = None;
    }
    output::print_result(&json!(seats), draw(&seats) + &explain_wait(&seats, &nodes))
}

/// Reads Raft's membership and the voters' reachability. Returns `None` if this user or server has only the Machines' own reports.
pub(super) fn read_quorum(api: &Api) -> anyhow::Result<Option<QuorumReport>> {
    let response = api.get(recovery::PATH)?;
    match response.status {
        403 | 404 => Ok(None),
        _ => Ok(Some(serde_json::from_value(response.json()?)?)),
    }
}

/// Returns the number of voters, if they would have no quorum without this machine.
pub(super) fn find_quorum_loss(api: &Api, name: &str) -> anyhow::Result<Option<usize>> {
    let (machines, nodes) = (api.items(MACHINES)?, api.items(NODES)?);
    let report = seats(&machines, &nodes, "", read_quorum(api)?.as_ref());
    let is_voter = report.machines.iter().any(|row| row.name == name && row.role != "worker");
    let others = report
        .machines
        .iter()
        .filter(|row| row.name != name && row.role != "worker" && row.ready)
        .count();
    Ok((is_voter && others <= report.voters / 2).then_some(report.voters))
}

/// Says what the replacement of a voter waits for, if one is missing or is to leave.
fn explain_wait(report: &VoterReport<'_>, nodes: &[Value]) -> String {
    let (workers, voters): (Vec<_>, Vec<_>) =
        report.machines.iter().partition(|row| row.role == "worker");
    let leaving = voters.iter().find(|row| ["Reserve", "Denied"].contains(&row.voting));
    let is_deleted = voters.len() < report.voters;
    let subject = match leaving.or(voters.iter().find(|row| !row.ready)) {
        _ if report.may_fail.is_none() => return String::new(),
        _ if is_deleted => "a deleted voter",
        Some(row) => row.name,
        None => return String::new(),
    };
    let is_cordoned = |name: &str| {
        nodes.iter().any(|node| {
            text(node, "/metadata/name") == name && node["spec"]["unschedulable"] == true
        })
    };
    let available = || {
        workers.iter().filter(|row| row.ready && row.voting != "Expelled" && !is_cordoned(row.name))
    };
    let eligible =
        available().find(|row| ["Preferred", "Allowed", "Reserve"].contains(&row.voting));
    match (eligible.map(|row| row.name), available().next().map(|row| row.name)) {
(Some(worker), _) if is_deleted || leaving.is_some() => format!("{worker} can replace {subject} once it has copied the store, if it is healthy and not behind NAT.\n"),
(Some(_), _) => format!("{subject} is replaced after ten minutes, or an hour if it is cordoned. `podium machine replace {subject}` does it now.\n"),
(None, Some(worker)) => format!("No eligible machine can replace {subject}: run `podium machine promote {worker}`.\n"),
(None, None) if is_deleted => "The cluster waits for a machine to join in place of a deleted voter. `podium why` shows refused joins.\n".to_owned(),
(None, None) => format!("No machine can replace {subject}: add one, or power it off and run `podium machine replace {subject} --reinstall`.\nCheck `podium why` first: it may have data that the others lack.\n"),
}
}

/// Sets a machine's `spec.voting`.
pub(crate) fn set_voting(
    dir: &Path,
    machine: &MachineArgs,
    word: VoterAction,
) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    let (voting, outcome) = word.told();
    // Read first, for a helpful error if the machine does not exist.
    let current = machine.read(&api)?;
    // Servers before 0.4.0 would lift the ban.
    anyhow::ensure!(
        !is_expelled(&current),
        "{name} was expelled, which is permanent; the cluster replaces it by itself"
    );
    api.send("PATCH", &machine.path(), &json!({"spec": {"voting": voting}}))?;
    // The change may already be restarting the API server, and this note is optional.
    if let (Ok(machines), Ok(nodes), VoterAction::Demote | VoterAction::Replace) =
        (api.items(MACHINES), api.items(NODES), word)
    {
        crate::progress::note(explain_wait(&seats(&machines, &nodes, "", None), &nodes).trim_end());
    }
    output::print_result(&json!({"machine": name, "voting": voting}), format!("{name} {outcome}"))
}

fn seats<'a>(
    machines: &'a [Value],
    nodes: &'a [Value],
    leader: &str,
    quorum: Option<&QuorumReport>,
) -> VoterReport<'a> {
    let seat = |machine: &'a Value| {
        let name = text(machine, "/metadata/name");
        let node = nodes.iter().find(|node| text(node, "/metadata/name") == name);
        let is_in = |names: &[String]| names.iter().any(|listed| listed == name);
        let is_voter =
            quorum.map_or(votes(machine), |quorum| is_in(&quorum.here) || is_in(&quorum.missing));
        let has_failed =
            quorum.is_some_and(|quorum| is_in(&quorum.missing) || is_in(&quorum.damaged));
        let role = match is_voter {
            true if name == leader => "leader",
            true => "voter",
            false => "worker",
        };
        let zone = node.map(|node| text(node, "/metadata/labels/topology.kubernetes.io~1zone"));
        let is_shutting_down = machine["status"]["shuttingDown"] == true;
        let ready = node.is_some_and(is_ready) && !has_failed && !is_shutting_down;
        let voting = text(machine, "/spec/voting");
        VoterRow { name, role, ready, voting, zone: zone.unwrap_or_default() }
    };
    let machines: Vec<VoterRow<'a>> = machines.iter().map(seat).collect();
    let voting = machines.iter().filter(|seat| seat.role != "worker");
    let voters =
        quorum.map_or(voting.clone().count(), |quorum| quorum.here.len() + quorum.missing.len());
    let ready_voters = voting.filter(|row| row.ready).count();
    VoterReport {
        machines,
        voters,
        ready_voters,
        may_fail: ready_voters.checked_sub(voters / 2 + 1),
    }
}

fn draw(VoterReport { machines, voters, ready_voters, may_fail }: &VoterReport<'_>) -> String {
    let mut out = String::new();
    for VoterRow { name, role, ready, voting, zone } in machines {
        let voting = match *voting {
            "Preferred" => "preferred",
            "Allowed" => "eligible",
            "Reserve" => "reserve",
            "Denied" => "ineligible",
            "Expelled" => "expelled",
            _ => "eligibility not set",
        };
        let zone = if zone.is_empty() { String::new() } else { format!(", zone {zone}") };
        let ready = if *ready { "Ready" } else { "NotReady" };
        out += &format!("{name:8} {role:7} {ready:9} {voting}{zone}\n");
    }
    out + &match may_fail {
        None => format!(
            "\n{ready_voters} of {voters} voters are Ready: quorum is lost and writes are unavailable\n"
        ),
        Some(spare) => format!(
            "\n{ready_voters} of {voters} voters are Ready: {spare} more can fail without losing quorum\n"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_list_shows_eligibility_and_fault_tolerance() {
        let machine = |name: &str, votes: bool, voting: Value| json!({"metadata": {"name": name}, "spec": {"voting": voting}, "status": {"voter": votes}});
        let node = |name: &str, ready: &str, zone: &str| {
            let labels = json!({"topology.kubernetes.io/zone": zone});
            json!({"metadata": {"name": name, "labels": labels},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}})
        };
        let machines = [
            machine("n1", true, json!("Allowed")),
            machine("n2", true, Value::Null),
            machine("n3", true, json!("Reserve")),
            machine("n4", false, json!("Denied")),
        ];
        let nodes = [
            node("n1", "True", "a"),
            node("n2", "True", ""),
            node("n3", "Unknown", ""),
            node("n4", "True", "b"),
        ];
        let expected = "n1       leader  Ready     eligible, zone a\nn2       voter   Ready     eligibility not set\nn3       voter   NotReady  reserve\nn4       worker  Ready     ineligible, zone b\n\n2 of 3 voters are Ready: 0 more can fail without losing quorum\n";
        assert_eq!(draw(&seats(&machines, &nodes, "n1", None)), expected);

        let recovered = QuorumReport { here: vec!["n1".to_owned()], ..QuorumReport::default() };
        let lost =
            QuorumReport { missing: vec!["n2".to_owned(), "n3".to_owned()], ..recovered.clone() };
        for (quorum, expected) in [(lost, (1, 3, None)), (recovered, (1, 1, Some(0)))] {
            let report = seats(&machines, &nodes, "n1", Some(&quorum));
            assert_eq!((report.ready_voters, report.voters, report.may_fail), expected);
        }
    }
}
