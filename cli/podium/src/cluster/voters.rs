//! `podium voters`, `promote`, `demote`, `replace` and `expel`: who keeps the cluster's state.
//!
//! The cluster chooses its voters by itself; an administrator says whom it may choose. That stands in a Machine's `spec.voting`, so
//! each of these commands writes one word, and the leader does the rest as soon as it is safe.

use std::path::Path;

use podium_client::conditions::is_ready;
use serde::Serialize;
use serde_json::{Value, json};

use super::machine::MachineArgs;
use super::objects::{MACHINES, NODES, leader, text, votes};
use crate::connect::ClusterArgs;
use crate::output;

/// What an administrator says of a machine's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterAction {
    /// It shall vote.
    Promote,
    /// It shall not.
    Demote,
    /// Another shall have its seat.
    Replace,
    /// It is no machine of this cluster any more.
    Expel,
}

impl VoterAction {
    /// As `spec.voting` has it, and what comes of it.
    fn told(self) -> (&'static str, &'static str) {
        match self {
            Self::Promote => ("Preferred", "gets the next vote"),
            Self::Demote => {
                ("Denied", "gives its vote to another machine, and keeps it until there is one")
            }
            Self::Replace => (
                "Reserve",
                "gives its vote to another machine, and votes only where nobody else can",
            ),
            Self::Expel => (
                "Expelled",
                "is spoken to no more, and stays out; the tokens on its disk are revoked",
            ),
        }
    }
}

/// Who keeps the state.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VoterReport<'a> {
    machines: Vec<VoterRow<'a>>,
    voters: usize,
    ready_voters: usize,
    /// `None`: too many have failed already.
    may_fail: Option<usize>,
}

#[derive(Debug, Serialize)]
struct VoterRow<'a> {
    name: &'a str,
    role: &'static str,
    ready: bool,
    /// As `spec.voting` has it.
    voting: &'a str,
    zone: &'a str,
}

/// Draws who votes, and who may.
pub(crate) fn list(dir: &Path, at: &ClusterArgs) -> anyhow::Result<()> {
    let api = at.api(dir)?;
    let (machines, nodes) = (api.items(MACHINES)?, api.items(NODES)?);
    let seats = seats(&machines, &nodes, &leader(&api).unwrap_or_default());
    output::tell(&json!(seats), draw(&seats))
}

/// Writes the word.
pub(crate) fn say(dir: &Path, machine: &MachineArgs, word: VoterAction) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    let (voting, outcome) = word.told();
    // To say which machines there are, if this is none.
    machine.read(&api)?;
    api.send("PATCH", &machine.path(), &json!({"spec": {"voting": voting}}))?;
    output::tell(&json!({"machine": name, "voting": voting}), format!("{name} {outcome}"))
}

fn seats<'a>(machines: &'a [Value], nodes: &'a [Value], leader: &str) -> VoterReport<'a> {
    let seat = |machine: &'a Value| {
        let name = text(machine, "/metadata/name");
        let node = nodes.iter().find(|node| text(node, "/metadata/name") == name);
        let role = match votes(machine) {
            true if name == leader => "leader",
            true => "voter",
            false => "worker",
        };
        let zone = node.map(|node| text(node, "/metadata/labels/topology.kubernetes.io~1zone"));
        let (ready, voting) = (node.is_some_and(is_ready), text(machine, "/spec/voting"));
        VoterRow { name, role, ready, voting, zone: zone.unwrap_or_default() }
    };
    let machines: Vec<VoterRow<'a>> = machines.iter().map(seat).collect();
    let voting = machines.iter().filter(|seat| seat.role != "worker");
    let (voters, ready_voters) = (voting.clone().count(), voting.filter(|it| it.ready).count());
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
            "Preferred" => "shall vote",
            "Allowed" => "may vote",
            "Reserve" => "votes if nobody else can",
            "Denied" => "shall not vote",
            "Expelled" => "expelled",
            _ => "nothing is said of its vote",
        };
        let zone = if zone.is_empty() { String::new() } else { format!(", zone {zone}") };
        let ready = if *ready { "Ready" } else { "NotReady" };
        out += &format!("{name:8} {role:7} {ready:9} {voting}{zone}\n");
    }
    out + &match may_fail {
        None => format!("\n{ready_voters} of {voters} voters are there: nothing can be written\n"),
        Some(spare) => format!(
            "\n{ready_voters} of {voters} voters are there: {spare} more may fail before nothing can be written\n"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_says_who_votes_who_may_and_what_may_fail() {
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
        let expected = "\
n1       leader  Ready     may vote, zone a
n2       voter   Ready     nothing is said of its vote
n3       voter   NotReady  votes if nobody else can
n4       worker  Ready     shall not vote, zone b

2 of 3 voters are there: 0 more may fail before nothing can be written
";
        assert_eq!(draw(&seats(&machines, &nodes, "n1")), expected);
    }
}
