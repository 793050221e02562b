//! `podium voters`, `promote`, `demote`, `replace` and `expel`: who keeps the cluster's state.
//!
//! The cluster chooses its voters by itself; an administrator says whom it may choose. That stands in a Machine's `spec.voting`, so
//! each of these commands writes one word, and the leader does the rest as soon as it is safe.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use podium_qemu_tests::cluster::api::is_ready;
use podium_qemu_tests::credentials::Credentials;
use podium_qemu_tests::layout::Layout;
use podium_qemu_tests::node_api::{Https, cluster_authority};
use serde_json::{Value, json};

use crate::Name;
use crate::kubeconfig::server;
use crate::objects::{MACHINES, items, leader, text};

/// Of which cluster, and by which node.
#[derive(Debug, Args)]
pub(crate) struct Where {
    #[command(flatten)]
    name: Name,
    /// A node's address and port, for machines that are not in a rig.
    #[arg(long)]
    endpoint: Option<String>,
    /// The folder with the cluster's token and key; `clusters/<name>` in the folder of `--dir` if left out.
    #[arg(long)]
    credentials: Option<PathBuf>,
}

impl Where {
    /// The rig that is meant, unless a machine is named by its address.
    pub(crate) fn rig(&self) -> Option<&str> {
        self.endpoint.is_none().then_some(self.name.name.as_str())
    }

    /// The cluster's name.
    pub(crate) fn cluster(&self) -> &str {
        &self.name.name
    }
}

/// A cluster's API, for its administrator.
pub(crate) struct Api {
    pub(crate) https: Https,
    pub(crate) server: SocketAddr,
    /// The certificate that its servers are known by, in PEM.
    pub(crate) authority: String,
}

/// A machine of a cluster.
#[derive(Debug, Args)]
pub(crate) struct Machine {
    /// Its name, as `kubectl get machines` has it.
    pub(crate) machine: String,
    #[command(flatten)]
    pub(crate) at: Where,
}

/// What an administrator says of a machine's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Word {
    /// It shall vote.
    Promote,
    /// It shall not.
    Demote,
    /// Another shall have its seat.
    Replace,
    /// It is no machine of this cluster any more.
    Expel,
}

impl Word {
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
            Self::Expel => ("Expelled", "is spoken to no more, and stays out"),
        }
    }
}

/// Draws who votes, and who may.
pub(crate) fn list(dir: &Path, at: &Where) -> anyhow::Result<()> {
    let api = api(dir, at)?;
    let leader = leader(&api).unwrap_or_default();
    print!("{}", draw(&items(&api, MACHINES)?, &items(&api, "/api/v1/nodes")?, &leader));
    Ok(())
}

/// Writes the word.
pub(crate) fn say(dir: &Path, machine: &Machine, word: Word) -> anyhow::Result<()> {
    let (api, name) = (api(dir, &machine.at)?, &machine.machine);
    let path = format!("{MACHINES}/{name}");
    let mut object = api.get(&path)?.json().with_context(|| format!("read machine {name}"))?;
    let (voting, outcome) = word.told();
    object["spec"]["voting"] = json!(voting);
    let answer = api.session()?.request("PUT", &path, &object)?;
    answer.json().with_context(|| format!("write machine {name}"))?;
    println!("{name} {outcome}");
    Ok(())
}

/// The cluster's API, for its administrator.
pub(crate) fn api(dir: &Path, at: &Where) -> anyhow::Result<Https> {
    Ok(connect(dir, at)?.https)
}

/// The same, with where it is.
pub(crate) fn connect(dir: &Path, at: &Where) -> anyhow::Result<Api> {
    let layout = Layout::new(dir, &at.name.name)?;
    let folder = at.credentials.clone().unwrap_or_else(|| layout.cluster());
    let credentials = Credentials::open(&folder).context("the cluster's secrets")?;
    let server = server(&layout, at.endpoint.as_deref())?;
    let authority = cluster_authority(server, credentials.token())?;
    let (certificate, key) = (credentials.certificate_pem()?, credentials.key_pem()?);
    let name = server.ip().to_string();
    let https = Https::with_client(server, &name, &authority, &certificate, &key)?;
    Ok(Api { https, server, authority })
}

fn draw(machines: &[Value], nodes: &[Value], leader: &str) -> String {
    let votes = |machine: &Value| machine.pointer("/status/voter") == Some(&json!(true));
    let mut out = String::new();
    let (mut voters, mut ready_voters) = (0_usize, 0_usize);
    for machine in machines {
        let name = text(machine, "/metadata/name");
        let node = nodes.iter().find(|node| text(node, "/metadata/name") == name);
        let ready = node.is_some_and(is_ready);
        voters += usize::from(votes(machine));
        ready_voters += usize::from(votes(machine) && ready);
        let role = match votes(machine) {
            true if name == leader => "leader",
            true => "voter",
            false => "worker",
        };
        let voting = match text(machine, "/spec/voting") {
            "Preferred" => "shall vote",
            "Allowed" => "may vote",
            "Reserve" => "votes if nobody else can",
            "Denied" => "shall not vote",
            "Expelled" => "expelled",
            _ => "nothing is said of its vote",
        };
        let zone = node.map(|node| text(node, "/metadata/labels/topology.kubernetes.io~1zone"));
        let zone = zone.filter(|zone| !zone.is_empty()).map(|zone| format!(", zone {zone}"));
        let ready = if ready { "Ready" } else { "NotReady" };
        out += &format!("{name:8} {role:7} {ready:9} {voting}{}\n", zone.unwrap_or_default());
    }
    let spare = ready_voters.checked_sub(voters / 2 + 1);
    out + &match spare {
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
        assert_eq!(draw(&machines, &nodes, "n1"), expected);
    }
}
