//! `podium status`: overview of machines, roles, health and pods.
//!
//! For a local cluster it adds power and link state, and falls back to console output if the API is down. For other clusters it queries
//! unhealthy machines for their own report.

use std::collections::BTreeMap;
use std::path::Path;

use clap::Args;
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_diagnostics::Reason;
use podium_diagnostics::plan::FaultTolerance;
use serde_json::{Value, json};

use super::objects::{MACHINES, NODES, PodState, address, leader, text};
use super::plan;
use crate::connect::{Api, ClusterArgs};
use crate::rig::control::{self, MachineStatus, RigStatus};
use crate::{output, progress};

/// Options of `podium status`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Exit with code 6 unless every node is Ready.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

pub(crate) fn run(dir: &Path, Options { check, at }: &Options) -> anyhow::Result<()> {
    let objects = match at.rig(dir) {
        None => ask(&at.api(dir)?)?,
        Some(layout) => {
            let rig = control::status(&layout)?;
            let objects = if rig.machines.iter().any(|machine| machine.on) {
                at.api(dir).and_then(|api| Objects::read(&api))
            } else {
                Err(ExitReason::Unreachable
                    .because("every machine is off; start one with `podium local fault power-on`"))
            };
            let known = objects.as_ref().ok();
            let mut value =
                known.unwrap_or(&Objects::default()).value(layout.name(), &BTreeMap::new());
            value["rig"] = json!(rig);
            output::print_result(&value, draw(layout.name(), &rig, known))?;
            objects?
        }
    };
    if *check && let Some(failure) = objects.find_failure() {
        return Err(
            ExitReason::Trouble.because(format!("{failure}; run `podium why` for the cause"))
        );
    }
    Ok(())
}

/// Collects the status of a cluster that is not local.
fn ask(api: &Api) -> anyhow::Result<Objects> {
    let objects = Objects::read(api)?;
    let unwell =
        objects.machines.keys().filter(|name| !objects.nodes.get(*name).is_some_and(is_ready));
    let said = unwell.map(|name| {
        let spec = &objects.machines[name]["spec"];
        if spec["identityKey"].is_null() && spec["newcomer"].is_object() {
            return (
                name.clone(),
                vec![format!("pending approval: `podium machine approve {name}`")],
            );
        }
        (name.clone(), says(api.read(&format!("{MACHINES}/{name}/report")).ok().as_ref()))
    });
    let said: BTreeMap<_, _> = progress::during("querying unhealthy machines", || said.collect());
    let name = &api.context().name;
    let picture = format!("cluster {name}: {}", draw_machines(&objects, &said));
    output::print_result(&objects.value(name, &said), picture)?;
    Ok(objects)
}

/// Describes an unhealthy machine from its report, if it responded.
fn says(report: Option<&Value>) -> Vec<String> {
    let Some(report) = report else { return vec!["does not answer".to_owned()] };
    let message = text(report, "/node/report/message");
    let node = if message.is_empty() { "the node daemon is not running" } else { message };
    let ended = text(report, "/ended");
    let before = (!ended.is_empty()).then(|| format!("previous boot: {ended}"));
    [format!("says: {node}")].into_iter().chain(before).collect()
}

/// API objects by name.
#[derive(Debug, Default)]
struct Objects {
    nodes: BTreeMap<String, Value>,
    machines: BTreeMap<String, Value>,
    pods: Vec<Value>,
    leader: Option<String>,
    fault_tolerance: Option<FaultTolerance>,
    /// The list of `podium why` without the objects that are only waiting, or `None` if it cannot be read.
    problems: Option<Vec<Value>>,
    /// Whether the server has no leader, and so gave its last known state.
    is_stale: bool,
}

impl Objects {
    fn read(api: &Api) -> anyhow::Result<Self> {
        let by_name = |items: Vec<Value>| {
            items.into_iter().map(|it| (text(&it, "/metadata/name").to_owned(), it)).collect()
        };
        Ok(Self {
            nodes: by_name(api.items(NODES)?),
            machines: by_name(api.items(MACHINES)?),
            pods: api.items("/api/v1/pods")?,
            leader: leader(api),
            fault_tolerance: plan::fault_tolerance(api),
            problems: api.items("/apis/podium.dev/v1/troubles").ok().map(|troubles| {
                troubles.into_iter().filter(|trouble| trouble["severity"] != "Waiting").collect()
            }),
            is_stale: api.is_stale(),
        })
    }

    /// Returns the status as JSON.
    fn value(&self, cluster: &str, said: &BTreeMap<String, Vec<String>>) -> Value {
        let pods = |name: &str| self.pods_on(name).map(PodState::of).collect::<Vec<_>>();
        let machine = |(name, machine): (&String, &Value)| {
            let node = self.nodes.get(name);
            json!({
                "name": name, "address": address(machine), "role": self.role(name), "version": text(machine, "/status/version"),
                "ready": node.is_some_and(is_ready) && !self.has_no_quorum(),
                "cordoned": node.is_some_and(|it| it["spec"]["unschedulable"] == true),
                "says": said.get(name).cloned().unwrap_or_default(), "pods": pods(name),
            })
        };
        let machines: Vec<Value> = self.machines.iter().map(machine).collect();
        json!({
            "cluster": cluster, "leader": self.leader, "machines": machines, "podsOnNoNode": pods(""),
            "faultTolerance": self.fault_tolerance, "stale": self.has_no_quorum(), "problems": self.problems,
        })
    }

    fn role(&self, name: &str) -> &'static str {
        let votes = self.machines.get(name).and_then(|it| it.pointer("/status/voter"));
        match votes.and_then(Value::as_bool) {
            _ if self.leader.as_deref() == Some(name) && !self.has_no_quorum() => "leader",
            Some(true) => "voter",
            Some(false) => "worker",
            None => "-",
        }
    }

    fn health(&self, name: &str) -> String {
        let Some(node) = self.nodes.get(name) else { return "no node".to_owned() };
        let ready = if self.has_no_quorum() {
            "Unknown"
        } else if is_ready(node) {
            "Ready"
        } else {
            "NotReady"
        };
        let cordoned = node.pointer("/spec/unschedulable") == Some(&Value::Bool(true));
        if cordoned { format!("{ready}, cordoned") } else { ready.to_owned() }
    }

    /// Summarizes the Ready count and the leader.
    fn summary(&self) -> String {
        let ready = self.nodes.values().filter(|node| is_ready(node)).count();
        let ready = format!("{ready} of {} nodes Ready", self.nodes.len());
        match &self.leader {
            _ if self.has_no_quorum() => format!("NO QUORUM; the last known state had {ready}"),
            Some(leader) => format!("{ready}, {leader} leads"),
            None => ready,
        }
    }

    fn has_problem(&self, reason: Reason) -> bool {
        self.problems.iter().flatten().any(|problem| problem["reason"] == reason.as_str())
    }

    fn has_no_quorum(&self) -> bool {
        self.is_stale || self.has_problem(Reason::NoQuorum)
    }

    /// Returns why `--check` fails. Problems of workloads do not count: `podium why` has its own exit code for those.
    fn find_failure(&self) -> Option<&'static str> {
        if self.has_no_quorum() {
            Some("the cluster has no quorum")
        } else if self.nodes.is_empty() || !self.nodes.values().all(is_ready) {
            Some("not every node is Ready")
        } else if self.has_problem(Reason::VoterDown) {
            Some("a voter is missing")
        } else if self.problems.is_none() || self.has_problem(Reason::Incomplete) {
            Some("the diagnosis is incomplete")
        } else {
            None
        }
    }

    fn problems_section(&self) -> Option<String> {
        let Some(problems) = &self.problems else { return Some("\nproblems: unknown".to_owned()) };
        let first = text(problems.first()?, "/cause");
        Some(format!(
            "\nproblems: {}; `podium why` lists them. The most severe:\n  {first}",
            problems.len()
        ))
    }

    /// Lists unscheduled pods under a heading.
    fn waiting(&self) -> Vec<String> {
        let waiting: Vec<_> = self.pods_on("").map(draw_pod).collect();
        if waiting.is_empty() {
            return Vec::new();
        }
        [String::new(), "unscheduled pods".to_owned()]
            .into_iter()
            .chain(branches(&waiting))
            .collect()
    }

    fn fault_tolerance_section(&self) -> Option<String> {
        self.fault_tolerance.as_ref().map(|it| format!("\n{}", plan::render_fault_tolerance(it)))
    }

    fn pods_on<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Value> {
        self.pods.iter().filter(move |pod| text(pod, "/spec/nodeName") == name)
    }
}

/// Renders the status of a local cluster.
fn draw(name: &str, rig: &RigStatus, objects: Option<&Objects>) -> String {
    let on = rig.machines.iter().filter(|machine| machine.on && !machine.paused).count();
    let mut head = format!("cluster {name}: {on} of {} machines on", rig.machines.len());
    if let Some(objects) = objects {
        head += &format!(", {}", objects.summary());
    }
    let mut out = vec![head];
    for machine in &rig.machines {
        out.push(String::new());
        out.extend(draw_machine(machine, objects));
    }
    let elsewhere = objects.map(|objects| external_nodes(rig, objects)).unwrap_or_default();
    for node in elsewhere {
        out.push(String::new());
        out.push(node);
    }
    out.extend(objects.map(Objects::waiting).unwrap_or_default());
    out.extend(objects.and_then(Objects::fault_tolerance_section));
    out.extend(objects.and_then(Objects::problems_section));
    if !rig.links.is_empty() {
        out.extend([String::new(), "link faults".to_owned()]);
        out.extend(branches(&rig.links));
    }
    out.join("\n") + "\n"
}

fn draw_machine(machine: &MachineStatus, objects: Option<&Objects>) -> Vec<String> {
    let power = match (machine.on, machine.paused) {
        (false, _) => "off",
        (true, true) => "paused",
        (true, false) => "on",
    };
    let MachineStatus { name, address, .. } = machine;
    let mut head = format!("{name:5} {address:14} {power:7}");
    let mut under = Vec::new();
    if let Some(objects) = objects {
        head += &format!(" {:7} {}", objects.role(name), objects.health(name));
        under.extend(objects.pods_on(name).map(draw_pod));
    }
    if let Some(report) =
        machine.report.as_ref().filter(|it| machine.on && !it.starts_with("ready"))
    {
        under.insert(0, format!("says: {report}"));
    }
    [head.trim_end().to_owned()].into_iter().chain(branches(&under)).collect()
}

/// Renders the status of a cluster that is not local, with its machines' reports.
fn draw_machines(objects: &Objects, said: &BTreeMap<String, Vec<String>>) -> String {
    let mut out = vec![objects.summary()];
    for (name, machine) in &objects.machines {
        let address = address(machine);
        let (role, health) = (objects.role(name), objects.health(name));
        let version = text(machine, "/status/version");
        let mut under = said.get(name).cloned().unwrap_or_default();
        under.extend(objects.pods_on(name).map(draw_pod));
        let head = format!("{name:8} {address:15} {role:7} {version:9} {health}");
        out.extend([String::new(), head]);
        out.extend(branches(&under));
    }
    out.extend(objects.waiting());
    out.extend(objects.fault_tolerance_section());
    out.extend(objects.problems_section());
    out.join("\n") + "\n"
}

/// Lists the nodes that are not machines of the local cluster.
fn external_nodes(rig: &RigStatus, objects: &Objects) -> Vec<String> {
    let names = objects.nodes.keys();
    let strange = names.filter(|name| rig.machines.iter().all(|machine| machine.name != **name));
    let draw = |name: &String| format!("{name}  {} {}", objects.role(name), objects.health(name));
    strange.map(draw).collect()
}

fn draw_pod(pod: &Value) -> String {
    let PodState { namespace, name, status, ready, containers, restarts } = PodState::of(pod);
    let address = text(pod, "/status/podIP");
    let mut line = format!("{namespace}/{name}  {status}  {ready}/{containers}  {address}");
    if restarts > 0 {
        line += &format!("  {restarts} restarts");
    }
    line.trim_end().to_owned()
}

/// Formats lines as the branches of a tree.
fn branches(lines: &[String]) -> impl Iterator<Item = String> {
    let last = lines.len().saturating_sub(1);
    lines.iter().enumerate().map(move |(index, line)| {
        let branch = if index == last { "└─" } else { "├─" };
        format!("  {branch} {line}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(index: u8, on: bool, report: &str) -> MachineStatus {
        MachineStatus {
            name: format!("n{index}"),
            on,
            paused: false,
            address: std::net::Ipv4Addr::new(10, 77, 0, 9 + index),
            api: ([127, 0, 0, 1], 6443).into(),
            process: None,
            report: Some(report.to_owned()),
        }
    }

    fn rig() -> RigStatus {
        RigStatus {
            machines: vec![machine(1, true, "ready"), machine(2, false, "waiting for 1 more")],
            links: vec!["n1 → n2: cut".to_owned()],
            api: ([127, 0, 0, 1], 6443).into(),
        }
    }

    #[test]
    fn status_uses_console_reports_without_api() {
        let mut rig = rig();
        rig.machines[1].on = true;
        rig.links.clear();
        let expected = "\
cluster demo: 2 of 2 machines on

n1    10.77.0.10     on

n2    10.77.0.11     on
  └─ says: waiting for 1 more
";
        assert_eq!(draw("demo", &rig, None), expected);
    }

    #[test]
    fn status_shows_nodes_roles_pods_health_and_links() {
        let node = json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } });
        let pod = json!({
            "metadata": { "namespace": "default", "name": "redis" },
            "spec": { "nodeName": "n1", "containers": [{}] },
            "status": {
                "phase": "Running", "podIP": "10.244.0.2",
                "containerStatuses": [{ "ready": true, "restartCount": 2 }],
            },
        });
        let pending = json!({
            "metadata": { "namespace": "default", "name": "late" },
            "spec": { "containers": [{}] },
            "status": { "phase": "Pending" },
        });
        let votes = json!({ "status": { "voter": true } });
        let objects = Objects {
            nodes: [("n1".to_owned(), node), ("n2".to_owned(), json!({}))].into(),
            machines: [("n1".to_owned(), votes.clone()), ("n2".to_owned(), votes)].into(),
            pods: vec![pod, pending],
            leader: Some("n1".to_owned()),
            problems: Some(Vec::new()),
            ..Objects::default()
        };
        let expected = "cluster demo: 1 of 2 machines on, 1 of 2 nodes Ready, n1 leads\n\nn1    10.77.0.10     on      leader  Ready\n  └─ default/redis  Running  1/1  10.244.0.2  2 restarts\n\nn2    10.77.0.11     off     voter   NotReady\n\nunscheduled pods\n  └─ default/late  Pending  0/1\n\nlink faults\n  └─ n1 → n2: cut\n";
        assert_eq!(draw("demo", &rig(), Some(&objects)), expected);
    }

    #[test]
    fn remote_status_shows_reports_of_unhealthy_machines() {
        let node = json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } });
        let machine = |address: &str| {
            let addresses = json!([{ "type": "InternalIP", "address": address }]);
            json!({ "status": { "voter": true, "version": "0.2.0", "addresses": addresses } })
        };
        let objects = Objects {
            nodes: [("n1".to_owned(), node), ("n2".to_owned(), json!({}))].into(),
            machines: [
                ("n1".to_owned(), machine("10.0.2.11")),
                ("n2".to_owned(), machine("10.0.2.12")),
                ("n3".to_owned(), machine("10.0.2.13")),
            ]
            .into(),
            pods: Vec::new(),
            leader: Some("n1".to_owned()),
            problems: Some(Vec::new()),
            ..Objects::default()
        };
        let report = json!({
            "node": { "report": { "message": "n3 is missing" } }, "ended": "panic: VFS",
        });
        let said = [("n2".to_owned(), says(Some(&report))), ("n3".to_owned(), says(None))].into();
        let expected = "1 of 2 nodes Ready, n1 leads

n1       10.0.2.11       leader  0.2.0     Ready

n2       10.0.2.12       voter   0.2.0     NotReady
  ├─ says: n3 is missing
  └─ previous boot: panic: VFS

n3       10.0.2.13       voter   0.2.0     no node
  └─ does not answer
";
        assert_eq!(draw_machines(&objects, &said), expected);
    }
}
