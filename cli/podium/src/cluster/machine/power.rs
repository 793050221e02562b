//! `podium machine reboot` and `shutdown`.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_types::kinds::podium::machine_operation::{
    Disruption, DisruptionStep, MachineOperation, OperationPhase,
};
use podium_types::{object, storage};
use serde_json::{Value, json};

use super::drain::{self, PODS};
use super::impact::{Impact, list_losses};
use super::read_machine;
use super::selection::Selection;
use super::watch::{self, Observation};
use crate::cluster::objects::{MACHINES, NODES, text, votes};
use crate::cluster::volumes::VOLUMES;
use crate::cluster::voters::read_quorum;
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs, api};
use crate::{duration, output, progress, rig};

const OPERATIONS: &str = "/apis/podium.dev/v1/machineoperations";
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that a stage of `shutdown --all` waits: the grace period that a machine gives its pods. A UPS does not wait.
const STAGE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    selection: Selection,
    /// First move the pods away, and refuse to give up quorum or a volume's last copy. Implied for several machines.
    #[arg(long)]
    drain: bool,
    /// Wait until the machine is Ready again, or is off. Implied for several machines.
    #[arg(long)]
    wait: bool,
    /// Time limit for each step, such as a drain or a boot.
    #[arg(long, default_value = "15m", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    at: ClusterArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Reboot,
    Shutdown,
}

impl Action {
    /// The action's name, and the machine's states during and after it.
    fn describe(self) -> [&'static str; 3] {
        match self {
            Self::Reboot => ["reboot", "rebooting", "Ready"],
            Self::Shutdown => ["shutdown", "shutting down", "off"],
        }
    }
}

struct Power<'a> {
    api: &'a Api,
    action: Action,
    timeout: Duration,
}

pub(super) fn run(dir: &Path, options: &Options, action: Action) -> anyhow::Result<()> {
    let api = options.at.api(dir)?;
    let power = Power { api: &api, action, timeout: options.timeout };
    let [verb, during, after] = action.describe();
    if let [name] = options.selection.machine.as_slice() {
        power.run_one(name, options)?;
        return output::print_result(
            &json!({"machine": name, "action": verb}),
            format!("{name} is {}", if options.wait { after } else { during }),
        );
    }
    let nodes = options.selection.list_nodes(&api)?;
    let names: Vec<&str> = nodes.iter().map(object::name).collect();
    let state = if action == Action::Shutdown && options.selection.all {
        options
            .confirmation
            .warn(&["all machines power off, and all workloads stop until they are powered on"
                .to_owned()])?;
        watch::explain_interruption("The shutdown is incomplete. Run it again, or keep a machine in service with `kubectl uncordon NAME`.".to_owned())?;
        let power = Power { timeout: options.timeout.min(STAGE_TIMEOUT), ..power };
        power.stop_cluster(&nodes, options.wait)?;
        if options.wait {
            let local_cluster = options.at.rig(dir);
            // PID 1 unmounts the disks after the API server has stopped.
            power.wait("powering off", || match &local_cluster {
                Some(layout) => {
                    let machines = rig::control::status(layout)?.machines;
                    Ok(machines
                        .iter()
                        .find(|machine| machine.on)
                        .map(|machine| format!("{} is still on", machine.name)))
                }
                None => Ok(find_running_host(&api, &nodes)),
            })?;
        }
        if options.wait { after } else { during }
    } else {
        power.roll(&nodes, options.confirmation)?;
        after
    };
    output::print_result(
        &json!({"machines": names, "action": verb}),
        format!("{}: {state}", names.join(", ")),
    )
}

/// Finds an API server's machine whose kernel still rejects connections. Other addresses, such as a load balancer's, show nothing.
fn find_running_host(api: &Api, nodes: &[Value]) -> Option<String> {
    let is_machine = |address: &SocketAddr| {
        let mut entries =
            nodes.iter().flat_map(|node| object::list_at(node, &["status", "addresses"]));
        entries.any(|entry| entry["address"] == address.ip().to_string())
    };
    let rejects = |address: &SocketAddr| {
        TcpStream::connect_timeout(address, PROBE_TIMEOUT)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    let address = api.addresses().filter(is_machine).find(rejects)?;
    Some(format!("{} is still on", address.ip()))
}

impl Power<'_> {
    fn run_one(&self, name: &str, options: &Options) -> anyhow::Result<()> {
        let machine = match read_machine(self.api, name) {
            // A role may have only `machines/power`.
            Err(error) if ExitReason::of(&error) == ExitReason::Denied && !options.wait => {
                json!({"metadata": {"name": name}})
            }
            result => result?,
        };
        if options.drain
            && let Some(obstacle) = self.find_obstacle(name)?
        {
            return Err(ExitReason::Trouble.because(format!(
                "nothing was changed: {obstacle}. Leave out --drain to accept that"
            )));
        }
        options.confirmation.warn(&list_losses(self.api, name))?;
        if options.drain {
            return self.run_operation(&[name], options.wait);
        }
        self.request(&machine)?;
        if options.wait { self.wait_until_done(&machine) } else { Ok(()) }
    }

    fn roll(&self, nodes: &[Value], confirmation: Confirmation) -> anyhow::Result<()> {
        if let Some(node) = nodes.iter().find(|node| !is_ready(node)) {
            return Err(ExitReason::Trouble.because(format!(
                "nothing was changed: {} is not Ready. Repair it, or name the other machines",
                object::name(node)
            )));
        }
        confirmation.warn(
            &nodes
                .iter()
                .flat_map(|node| list_losses(self.api, object::name(node)))
                .collect::<Vec<_>>(),
        )?;
        self.run_operation(&nodes.iter().map(object::name).collect::<Vec<_>>(), true)
    }

    /// Returns why the machine must stay on. No reboot can keep an unreplicated volume.
    fn find_obstacle(&self, name: &str) -> anyhow::Result<Option<String>> {
        let mut impact = Impact::assess(self.api, name)?;
        if self.action == Action::Reboot {
            impact.only_copies.clear();
        }
        Ok(impact.describe(name).into_iter().next())
    }

    /// Creates a MachineOperation and watches it: to its end, or without `waits`, until the first machine goes down.
    fn run_operation(&self, names: &[&str], waits: bool) -> anyhow::Result<()> {
        let [verb, _, after] = self.action.describe();
        let request = json!({
            "apiVersion": "podium.dev/v1", "kind": "MachineOperation", "metadata": {"generateName": format!("{verb}-")},
            "spec": {"action": format!("{:?}", self.action), "machines": names, "timeoutSeconds": self.timeout.as_secs().clamp(1, i32::MAX as u64)},
        });
        let created = self.api.send("POST", OPERATIONS, &request).context(
            "cannot create a MachineOperation, which needs that permission, and Podium 0.4.0 on all machines; the CLI of 0.3.0 works without",
        )?;
        let name = object::name(&created);
        let path = format!("{OPERATIONS}/{name}");
        let advice = format!(
            "Follow with `kubectl get machineoperation {name} --watch`, or cancel with `kubectl delete machineoperation {name}`."
        );
        let mut reported = 0;
        let status = watch::run(&advice, self.timeout.saturating_add(STAGE_TIMEOUT), || {
            let MachineOperation { status, .. } = serde_json::from_value(self.api.read(&path)?)?;
            for machine in status.done.iter().skip(reported).filter(|_| names.len() > 1) {
                progress::note(format!("{machine} is {after}"));
            }
            reported = status.done.len();
            let is_over = status.phase != OperationPhase::Running
                || (!waits && self.is_granted(names[0], &created)?);
            Ok(if is_over {
                Observation::Finished(status)
            } else {
                Observation::Pending(status.message)
            })
        })?;
        let stopped = format!("stopped at {}", names.get(status.done.len()).unwrap_or(&""));
        match status.phase {
            OperationPhase::Failed => {
                return Err(ExitReason::Trouble.because(format!("{stopped}: {}", status.message)));
            }
            OperationPhase::TimedOut => {
                return Err(
                    ExitReason::Late.because(format!("{stopped}: timed out: {}", status.message))
                );
            }
            OperationPhase::Running => return Ok(()),
            // It is only a record now, so a failure to delete it does not matter.
            OperationPhase::Succeeded => drop(self.api.send("DELETE", &path, &Value::Null)),
        }
        let mut stopping = names.iter().filter(|_| self.action == Action::Shutdown);
        stopping.try_for_each(|name| self.wait_until_done(&json!({"metadata": {"name": name}})))
    }

    fn is_granted(&self, machine: &str, operation: &Value) -> anyhow::Result<bool> {
        let work = Disruption::read(&read_machine(self.api, machine)?);
        Ok(work.is_some_and(|work| {
            work.operation == object::uid(operation) && work.step != DisruptionStep::Draining
        }))
    }

    fn request(&self, machine: &Value) -> anyhow::Result<()> {
        let (name, [verb, ..]) = (object::name(machine), self.action.describe());
        ensure!(
            text(machine, "/status/version") != "0.1.0",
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

    fn wait_until_done(&self, machine: &Value) -> anyhow::Result<()> {
        let name = object::name(machine);
        self.wait(&format!("{name} is {}", self.action.describe()[1]), || {
            if self.action == Action::Shutdown {
                return match self
                    .api
                    .read(&format!("{MACHINES}/{name}/report"))
                    .map_err(|error| (ExitReason::of(&error), error))
                {
                    Ok(_) => Ok(Some(format!("{name} still responds"))),
                    Err((ExitReason::Trouble | ExitReason::Unreachable, _)) => Ok(None),
                    Err((_, error)) => Err(error),
                };
            }
            let node = self.api.read(&format!("{NODES}/{name}"))?;
            if node["status"]["nodeInfo"]["bootID"] == machine["status"]["bootID"]
                || !is_ready(&node)
            {
                return Ok(Some(format!("{name} is not Ready again; see `podium logs {name}`")));
            }
            Ok(None)
        })
    }

    /// Stops the pods with volumes, then the workers, then the voters. A step that fails does not keep the machines on.
    fn stop_cluster(&self, nodes: &[Value], waits: bool) -> anyhow::Result<()> {
        let machines = self.api.items(MACHINES)?;
        let machines = machines.iter().filter_map(|machine| {
            Some((machine, nodes.iter().find(|node| object::name(node) == object::name(machine))?))
        });
        let (mut voters, workers): (Vec<_>, Vec<_>) =
            machines.partition(|(machine, _)| votes(machine));
        let warn = |error: anyhow::Error| progress::note(format!("podium: warning: {error:#}"));
        self.close_volumes(nodes).context("not all volumes were closed").unwrap_or_else(warn);
        let mut failed = Vec::new();
        let mut stop = |machine: &Value, node: &Value| {
            let result = self.request(machine).map_err(warn);
            if result.is_err() && is_ready(node) {
                failed.push(object::name(machine).to_owned());
            }
            result.is_ok()
        };
        let stopping: Vec<_> =
            workers.iter().filter(|(machine, node)| stop(machine, node)).collect();
        stopping
            .iter()
            .try_for_each(|(machine, _)| self.wait_until_done(machine))
            .unwrap_or_else(warn);
        // The voter that forwards the requests goes last.
        let server = read_quorum(self.api).map_err(warn).ok().flatten().map(|quorum| quorum.node);
        voters.sort_by_key(|(machine, node)| {
            (server.as_deref() == Some(object::name(machine)), is_ready(node))
        });
        let last = voters.pop();
        voters.retain(|(machine, node)| stop(machine, node));
        let patient = Self { timeout: 2 * STAGE_TIMEOUT, ..*self };
        let others = voters
            .iter()
            .chain(stopping)
            .filter(|_| waits)
            .try_for_each(|(machine, _)| patient.wait_until_done(machine));
        if let Some((machine, node)) = last
            && stop(machine, node)
            && waits
        {
            patient.wait_until_done(machine)?;
        }
        others?;
        ensure!(failed.is_empty(), "these machines may still be on: {}", failed.join(", "));
        Ok(())
    }

    /// Deletes the pods with volumes while all replicas and the quorum are still there. Their replacements wait for the next boot.
    fn close_volumes(&self, nodes: &[Value]) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|node| drain::cordon(self.api, object::name(node)))?;
        let is_on_ready_node = |pod: &Value| {
            nodes.iter().any(|node| pod["spec"]["nodeName"] == object::name(node) && is_ready(node))
        };
        let mut pods = self.api.items(PODS)?;
        pods.retain(|pod| {
            is_on_ready_node(pod) && drain::is_movable(pod) && !storage::claims_of(pod).is_empty()
        });
        self.wait("stopping the pods with volumes", || {
            let mut remaining = self.api.items(PODS)?;
            remaining.retain(|live| pods.iter().any(|pod| object::uid(pod) == object::uid(live)));
            for pod in remaining.iter().filter(|pod| object::deletion_timestamp(pod).is_none()) {
                self.api.send(
                    "DELETE",
                    &drain::pod_path(pod),
                    &json!({"preconditions": {"uid": object::uid(pod)}}),
                )?;
            }
            Ok(remaining.first().map(|pod| format!("pod {} still runs", object::name(pod))))
        })?;
        let mut claims = Vec::new();
        for pod in &pods {
            claims.extend(
                storage::claims_of(pod)
                    .iter()
                    .map(|claim| json!(format!("{}/{claim}", object::namespace(pod)))),
            );
        }
        self.wait("closing the replicated volumes", || {
            let volumes = self.api.items(VOLUMES)?;
            let in_use = volumes.iter().find(|volume| {
                volume["status"]["serving"] == true && claims.contains(&volume["spec"]["claim"])
            });
            Ok(in_use.map(|volume| format!("volume {} is still in use", object::name(volume))))
        })
    }

    /// Polls until `find_obstacle` finds none. Errors count as obstacles, because the API server itself may be rebooting.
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
