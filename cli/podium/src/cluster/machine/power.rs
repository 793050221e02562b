//! `podium machine reboot` and `shutdown`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_remedy::remedy;
use podium_types::kinds::podium::machine_operation::{Disruption, DisruptionStep, OperationPhase};
use podium_types::storage;
use serde_json::json;

use super::drain::{self, PODS};
use super::impact::{Impact, list_losses};
use super::operation::{Operation, Settings};
use super::selection::Selection;
use super::{read_machine, read_machine_json, watch};
use crate::cluster::objects::{
    MACHINES, Machine, NODES, Node, Pod, Storage, WithJson, list_machines,
};
use crate::cluster::volumes::VOLUMES;
use crate::cluster::voters::read_quorum;
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs, api};
use crate::{duration, output, progress, rig};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that a stage of `shutdown --all` waits: the grace period that a machine gives its pods. A UPS does not
/// wait.
const STAGE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    selection: Selection,
    /// First move the pods away, and refuse to give up quorum or a volume's last copy. Implied for several machines.
    #[arg(long)]
    drain: bool,
    /// In a drain, let a pod that fits no other machine stop with its machine, despite its PodDisruptionBudget or volume.
    #[arg(long)]
    stop_in_place: bool,
    /// Wait until the machine is Ready again, or is off. Implied for several machines.
    #[arg(long)]
    wait: bool,
    /// Time limit for each step, such as a drain or a boot.
    #[arg(long, default_value = "15m", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Reboot,
    Shutdown,
}

impl Action {
    fn verb(self) -> &'static str {
        match self {
            Self::Reboot => "reboot",
            Self::Shutdown => "shutdown",
        }
    }

    /// The machine's state during the action.
    fn transient_state(self) -> &'static str {
        match self {
            Self::Reboot => "rebooting",
            Self::Shutdown => "shutting down",
        }
    }

    /// The machine's state after the action.
    fn final_state(self) -> &'static str {
        match self {
            Self::Reboot => "Ready",
            Self::Shutdown => "off",
        }
    }
}

struct Power<'a> {
    api: &'a Api,
    action: Action,
    timeout: Duration,
    stops_in_place: bool,
}

/// A machine, and whether its Node was Ready when the shutdown began.
struct Member {
    machine: Machine,
    is_ready: bool,
}

/// The machines that have not accepted a shutdown.
#[derive(Default)]
struct NotStopped {
    ready: Vec<String>,
    /// These may be off already, as when an interrupted shutdown is repeated.
    not_ready: Vec<String>,
}

/// Whether the API server that the CLI uses can stop with the machine that it waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApiServer {
    Stays,
    MayStop,
}

/// Reboots or shuts down one machine, several in turn, or the whole cluster.
pub(super) fn run(dir: &Path, options: &Options, action: Action) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let power = Power {
        api: &api,
        action,
        timeout: options.timeout,
        stops_in_place: options.stop_in_place,
    };
    let state = if options.wait { action.final_state() } else { action.transient_state() };
    if let [name] = options.selection.machine.as_slice() {
        power.run_one(name, options)?;
        return output::print_result(
            &json!({"machine": name, "action": action.verb()}),
            format!("{name} is {state}"),
        );
    }
    let nodes = options.selection.list_nodes(&api)?;
    let nodes: Vec<Node> = nodes.into_iter().map(|node| node.view).collect();
    let names: Vec<&str> = nodes.iter().map(Node::name).collect();
    if action == Action::Shutdown && options.selection.all {
        let unreached = shut_down_cluster(dir, options, &api, &nodes)?;
        return output::print_result(
            &json!({"machines": names, "action": action.verb(), "unreached": unreached}),
            describe_shutdown(&names, &unreached, state),
        );
    }
    power.apply_one_at_a_time(&nodes, options.confirmation)?;
    output::print_result(
        &json!({"machines": names, "action": action.verb()}),
        format!("{}: {}", names.join(", "), action.final_state()),
    )
}

/// Gives the `state` of the machines that have accepted the shutdown, and names the others.
fn describe_shutdown(names: &[&str], unreached: &[String], state: &str) -> String {
    let (unknown, stopped): (Vec<&str>, Vec<&str>) =
        names.iter().partition(|name| unreached.iter().any(|other| other == *name));
    let groups = [(stopped, state), (unknown, "not reached, and may still be on")];
    let groups = groups.iter().filter(|(names, _)| !names.is_empty());
    let lines = groups.map(|(names, state)| format!("{}: {state}", names.join(", ")));
    lines.collect::<Vec<_>>().join("\n")
}

/// Whether this failure to get a machine's report shows that the machine has stopped. A request without a response does
/// so only if the API server may have stopped with it, or still `responds` to other requests.
fn shows_stop(failure: ExitReason, api_server: ApiServer, responds: impl FnOnce() -> bool) -> bool {
    match failure {
        ExitReason::Trouble => true,
        ExitReason::Unreachable => api_server == ApiServer::MayStop || responds(),
        _ => false,
    }
}

/// Powers off all machines after confirmation, and with `--wait`, waits until they are off. Returns those that were
/// not Ready and have not accepted the request.
fn shut_down_cluster(
    dir: &Path,
    options: &Options,
    api: &Api,
    nodes: &[Node],
) -> anyhow::Result<Vec<String>> {
    let loss = "all machines power off, and all workloads stop until they are powered on";
    options.confirmation.warn(&[loss.to_owned()])?;
    let advice = "The shutdown is incomplete. Run it again, or keep a machine in service with `kubectl uncordon NAME`.";
    watch::explain_interruption(advice.to_owned())?;
    let power = Power {
        api,
        action: Action::Shutdown,
        timeout: options.timeout.min(STAGE_TIMEOUT),
        stops_in_place: true,
    };
    let unreached = power.stop_cluster(nodes, options.wait)?;
    if !options.wait {
        return Ok(unreached);
    }
    let local_cluster = options.cluster.rig(dir);
    // PID 1 unmounts the disks after the API server has stopped.
    power.wait("powering off", || match &local_cluster {
        Some(layout) => {
            let machines = rig::control::status(layout)?.machines;
            let running = machines.iter().find(|machine| machine.on);
            Ok(running.map(|machine| format!("{} is still on", machine.name)))
        }
        None => Ok(find_running_host(api, nodes)),
    })?;
    Ok(unreached)
}

/// Finds an API server's machine whose kernel still rejects connections. Other addresses, such as a load balancer's,
/// show nothing.
fn find_running_host(api: &Api, nodes: &[Node]) -> Option<String> {
    let is_machine = |address: &SocketAddr| {
        let mut entries = nodes.iter().flat_map(|node| &node.status.addresses);
        entries.any(|entry| entry.address == address.ip().to_string())
    };
    let rejects = |address: &SocketAddr| {
        TcpStream::connect_timeout(address, PROBE_TIMEOUT)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    let address = api.addresses().filter(is_machine).find(rejects)?;
    Some(format!("{} is still on", address.ip()))
}

fn warn(error: anyhow::Error) {
    progress::note(format!("podium: warning: {error:#}"));
}

impl Power<'_> {
    /// Reboots or shuts down one machine, after a drain if `--drain` is given.
    fn run_one(&self, name: &str, options: &Options) -> anyhow::Result<()> {
        let machine = match read_machine(self.api, name) {
            // A role may have only `machines/power`.
            Err(error) if ExitReason::of(&error) == ExitReason::Denied && !options.wait => {
                Machine::with_name(name)
            }
            result => result?,
        };
        if options.drain {
            self.check_drain(name)?;
        }
        options.confirmation.warn(&list_losses(self.api, name))?;
        if options.drain {
            return self.run_operation(&[name], options.wait);
        }
        self.request(&machine)?;
        if options.wait { self.wait_until_done(&machine, ApiServer::MayStop) } else { Ok(()) }
    }

    /// Drains and reboots or shuts down the machines one at a time. All must be Ready.
    fn apply_one_at_a_time(
        &self,
        nodes: &[Node],
        confirmation: Confirmation,
    ) -> anyhow::Result<()> {
        if let Some(node) = nodes.iter().find(|node| !node.is_ready()) {
            return Err(ExitReason::Trouble.because(format!(
                "nothing was changed: {} is not Ready. Repair it, or name the other machines",
                node.name()
            )));
        }
        let losses: Vec<String> =
            nodes.iter().flat_map(|node| list_losses(self.api, node.name())).collect();
        confirmation.warn(&losses)?;
        self.run_operation(&nodes.iter().map(Node::name).collect::<Vec<_>>(), true)
    }

    /// Fails if the machine must stay on. No reboot can keep an unreplicated volume, and no pod needs a snapshot.
    fn check_drain(&self, name: &str) -> anyhow::Result<()> {
        let Impact { quorum, last_replicas, only_copies, .. } = Impact::assess(self.api, name)?;
        let refuse =
            |impact: Impact, advice: &str| match impact.describe(name).first() {
                Some(obstacle) => Err(ExitReason::Trouble
                    .because(format!("nothing was changed: {obstacle}. {advice}"))),
                None => Ok(()),
            };
        let essential = Impact { quorum, last_replicas, ..Impact::default() };
        refuse(essential, "Leave out --drain to accept that")?;
        if self.action == Action::Reboot || self.stops_in_place {
            return Ok(());
        }
        let unreplicated = Impact { only_copies, ..Impact::default() };
        refuse(unreplicated, "Add --stop-in-place to stop their pods until it is on again")
    }

    /// Creates a MachineOperation and watches it: to its end, or without `should_wait`, until the first machine goes
    /// down.
    fn run_operation(&self, names: &[&str], should_wait: bool) -> anyhow::Result<()> {
        let spec = json!({"action": format!("{:?}", self.action), "machines": names});
        let settings = Settings { timeout: self.timeout, stops_in_place: self.stops_in_place };
        let operation = Operation::create(self.api, self.action.verb(), spec, settings)?;
        let mut reported_count = 0;
        let status = operation.follow(|status| {
            if names.len() > 1 {
                for machine in status.done.iter().skip(reported_count) {
                    progress::note(format!("{machine} is {}", self.action.final_state()));
                }
            }
            reported_count = status.done.len();
            let is_running = status.phase == OperationPhase::Running;
            Ok(is_running && !should_wait && self.is_granted(names[0], &operation.uid)?)
        })?;
        operation.finish(&status, names.get(status.done.len()).unwrap_or(&""))?;
        if status.phase == OperationPhase::Succeeded && self.action == Action::Shutdown {
            for name in names {
                self.wait_until_done(&Machine::with_name(name), ApiServer::MayStop)?;
            }
        }
        Ok(())
    }

    fn is_granted(&self, machine: &str, operation_uid: &str) -> anyhow::Result<bool> {
        let disruption = Disruption::read(&read_machine_json(self.api, machine)?);
        Ok(disruption.is_some_and(|disruption| {
            disruption.operation == operation_uid && disruption.step != DisruptionStep::Draining
        }))
    }

    /// Tells one machine to reboot or shut down now.
    fn request(&self, machine: &Machine) -> anyhow::Result<()> {
        let name = machine.name();
        let verb = self.action.verb();
        ensure!(
            machine.status.version != "0.1.0",
            "{name} runs Podium 0.1.0, which does not support remote {verb}: upgrade it first"
        );
        let post = |path: &str| {
            self.api.request(
                "POST",
                &format!("{MACHINES}/{name}/{path}={verb}"),
                "application/json",
                &[],
            )
        };
        let mut response = post("power?action")?;
        if [403, 404].contains(&response.status) {
            // Release 0.2.0, and roles that were written for it, have only this subresource.
            let fallback = post("reset?what")?;
            if response.status == 404 || fallback.status != 403 {
                response = fallback;
            }
        }
        api::text(&response).map(drop)
    }

    /// Waits until a machine no longer responds, or after a reboot, until it is Ready with a new boot ID.
    fn wait_until_done(&self, machine: &Machine, api_server: ApiServer) -> anyhow::Result<()> {
        let name = machine.name();
        let responds = || self.api.request("GET", "/version", "application/json", &[]).is_ok();
        self.wait(&format!("{name} is {}", self.action.transient_state()), || match self.action {
            Action::Shutdown => match self.api.read(&format!("{MACHINES}/{name}/report")) {
                Ok(_) => Ok(Some(format!("{name} still responds"))),
                Err(error) if shows_stop(ExitReason::of(&error), api_server, responds) => Ok(None),
                Err(error) => Err(error.context(format!("{name} may still be on"))),
            },
            Action::Reboot => {
                let node: Node = self.api.read_as(&format!("{NODES}/{name}"))?;
                let is_back =
                    node.status.node_info.boot_id != machine.status.boot_id && node.is_ready();
                Ok((!is_back).then(|| {
                    remedy!("{name} is not Ready again; see `podium logs {name}`", name).to_string()
                }))
            }
        })
    }

    /// Stops the pods with volumes, then the workers, then the voters. A step that fails does not keep the machines on.
    /// Returns the machines that were not Ready and have not accepted the request.
    fn stop_cluster(&self, nodes: &[Node], should_wait: bool) -> anyhow::Result<Vec<String>> {
        let mut members = Vec::new();
        for machine in list_machines(self.api)? {
            if let Some(node) = nodes.iter().find(|node| node.name() == machine.name()) {
                members.push(Member { machine, is_ready: node.is_ready() });
            }
        }
        let (mut voters, mut workers): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|member| member.machine.is_voter());
        self.close_volumes(nodes).context("not all volumes were closed").unwrap_or_else(warn);

        let mut not_stopped = NotStopped::default();
        // Only the machines that accept the request are waited for.
        workers.retain(|worker| self.request_stop(worker, &mut not_stopped));
        self.wait_for_all(&workers).unwrap_or_else(warn);

        // The voter that forwards the requests goes last.
        let quorum = read_quorum(self.api).unwrap_or_else(|error| {
            warn(error);
            None
        });
        let forwarder = quorum.map(|quorum| quorum.node);
        voters.sort_by_key(|voter| {
            (forwarder.as_deref() == Some(voter.machine.name()), voter.is_ready)
        });
        let last_voter = voters.pop();
        voters.retain(|voter| self.request_stop(voter, &mut not_stopped));
        let with_long_timeout = Self { timeout: 2 * STAGE_TIMEOUT, ..*self };
        let others_stopped = if should_wait {
            with_long_timeout.wait_for_all(voters.iter().chain(&workers))
        } else {
            Ok(())
        };
        if let Some(voter) = last_voter
            && self.request_stop(&voter, &mut not_stopped)
            && should_wait
        {
            with_long_timeout.wait_until_done(&voter.machine, ApiServer::MayStop)?;
        }
        others_stopped?;
        ensure!(
            not_stopped.ready.is_empty(),
            "these machines may still be on: {}",
            not_stopped.ready.join(", ")
        );
        Ok(not_stopped.not_ready)
    }

    /// Returns whether the machine has accepted the request. One that has not is added to `not_stopped`.
    fn request_stop(&self, member: &Member, not_stopped: &mut NotStopped) -> bool {
        let is_accepted = self.request(&member.machine).map_err(warn).is_ok();
        if !is_accepted {
            let names =
                if member.is_ready { &mut not_stopped.ready } else { &mut not_stopped.not_ready };
            names.push(member.machine.name().to_owned());
        }
        is_accepted
    }

    fn wait_for_all<'m>(
        &self,
        members: impl IntoIterator<Item = &'m Member>,
    ) -> anyhow::Result<()> {
        members
            .into_iter()
            .try_for_each(|member| self.wait_until_done(&member.machine, ApiServer::Stays))
    }

    /// Deletes the pods with volumes while all replicas and the quorum are still there. Their replacements wait for the
    /// next boot.
    fn close_volumes(&self, nodes: &[Node]) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|node| drain::cordon(self.api, node.name()))?;
        let is_on_ready_node = |pod: &Pod| {
            nodes.iter().any(|node| pod.spec.node_name == node.name() && node.is_ready())
        };
        let mut pods: Vec<WithJson<Pod>> = self.api.items_as(PODS)?;
        pods.retain(|pod| !storage::claims_of(&pod.json).is_empty());
        let (pods, staying): (Vec<_>, Vec<_>) =
            pods.into_iter().partition(|pod| is_on_ready_node(pod) && drain::is_movable(pod));
        self.wait("stopping the pods with volumes", || {
            let mut remaining: Vec<Pod> = self.api.items_as(PODS)?;
            remaining.retain(|live| pods.iter().any(|pod| pod.metadata.uid == live.metadata.uid));
            for pod in remaining.iter().filter(|pod| !pod.metadata.is_terminating()) {
                let options = json!({"preconditions": {"uid": pod.metadata.uid}});
                self.api.send("DELETE", &drain::pod_path(pod), &options)?;
            }
            Ok(remaining.first().map(|pod| format!("pod {} still runs", pod.metadata.name)))
        })?;
        // A shared volume stays open for a DaemonSet's pods.
        let claims = &list_claims(&pods) - &list_claims(&staying);
        self.wait("closing the replicated volumes", || {
            let volumes: Vec<Storage> = self.api.items_as(VOLUMES)?;
            let in_use = volumes
                .iter()
                .find(|volume| volume.status.serving && claims.contains(&volume.spec.claim));
            Ok(in_use.map(|volume| format!("volume {} is still in use", volume.metadata.name)))
        })
    }

    /// Polls until `find_obstacle` finds none. Errors count as obstacles, because the API server itself may be
    /// rebooting.
    fn wait(
        &self,
        activity: &str,
        mut find_obstacle: impl FnMut() -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<()> {
        let mut obstacle = None;
        let poll = || {
            obstacle = match find_obstacle() {
                Err(error) if ExitReason::of(&error) == ExitReason::Denied => return Err(error),
                result => result.unwrap_or_else(|error| Some(format!("{error:#}"))),
            };
            Ok(obstacle.is_none().then_some(()))
        };
        progress::during(activity, || progress::until(self.timeout, POLL_INTERVAL, poll))?;
        obstacle.map_or(Ok(()), |obstacle| {
            Err(ExitReason::Late.because(format!("timed out: {obstacle}")))
        })
    }
}

/// Returns the `namespace/name` of the claims of the pods that have not finished.
fn list_claims(pods: &[WithJson<Pod>]) -> BTreeSet<String> {
    let mut claims = BTreeSet::new();
    for pod in pods.iter().filter(|pod| !pod.has_terminated()) {
        let names = storage::claims_of(&pod.json).into_iter();
        claims.extend(names.map(|claim| format!("{}/{claim}", pod.metadata.namespace)));
    }
    claims
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_that_was_not_reached_is_not_reported_as_off() {
        assert_eq!(describe_shutdown(&["n1", "n2"], &[], "off"), "n1, n2: off");
        assert_eq!(
            describe_shutdown(&["n1", "n2", "n3"], &["n2".to_owned()], "off"),
            "n1, n3: off\nn2: not reached, and may still be on"
        );
    }

    #[test]
    fn lost_api_server_says_nothing_about_other_machines() {
        assert!(!shows_stop(ExitReason::Unreachable, ApiServer::Stays, || false));
        assert!(shows_stop(ExitReason::Unreachable, ApiServer::Stays, || true));
        assert!(shows_stop(ExitReason::Unreachable, ApiServer::MayStop, || false));
        assert!(shows_stop(ExitReason::Trouble, ApiServer::Stays, || false));
        assert!(!shows_stop(ExitReason::Denied, ApiServer::MayStop, || true));
    }
}
