//! `podium machine reboot` and `shutdown`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_types::{object, storage};
use serde_json::{Value, json};

use super::drain::{self, Drain, PODS};
use super::impact::{Impact, list_losses};
use super::read_machine;
use super::selection::Selection;
use crate::cluster::objects::{MACHINES, NODES, text, votes};
use crate::cluster::volumes::VOLUMES;
use crate::cluster::voters::read_quorum;
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs, api};
use crate::{duration, output, progress};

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
        Power { timeout: options.timeout.min(STAGE_TIMEOUT), ..power }.stop_cluster(&nodes)?;
        during
    } else {
        power.roll(&nodes, options.confirmation)?;
        after
    };
    output::print_result(
        &json!({"machines": names, "action": verb}),
        format!("{}: {state}", names.join(", ")),
    )
}

impl Power<'_> {
    fn run_one(&self, name: &str, options: &Options) -> anyhow::Result<()> {
        let machine = read_machine(self.api, name)?;
        if options.drain
            && let Some(obstacle) = self.find_obstacle(name, false)?
        {
            return Err(ExitReason::Trouble.because(format!(
                "nothing was changed: {obstacle}. Leave out --drain to accept that"
            )));
        }
        options.confirmation.warn(&list_losses(self.api, name))?;
        if options.drain {
            self.drain_and_request(&machine, false)?;
        } else {
            self.request(&machine)?;
        }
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
        let is_reboot = self.action == Action::Reboot;
        for name in nodes.iter().map(object::name) {
            let step = || {
                // The previous machine's replicas may still be catching up.
                self.wait(&format!("waiting until {name} can be spared"), || {
                    self.find_obstacle(name, is_reboot)
                })?;
                let machine = read_machine(self.api, name)?;
                let drain = self.drain_and_request(&machine, is_reboot)?;
                self.wait_until_done(&machine)?;
                self.wait("waiting for the pods", || {
                    Ok(drain.find_unready(&self.api.items(PODS)?, |_| true).filter(|_| is_reboot))
                })
            };
            step().with_context(|| format!("stopped at {name}"))?;
            progress::note(format!("{name} is {}", self.action.describe()[2]));
        }
        Ok(())
    }

    /// Returns why the machine must stay on. No reboot can keep an unreplicated volume, or the quorum of fewer than three voters.
    fn find_obstacle(&self, name: &str, allows_few_voters: bool) -> anyhow::Result<Option<String>> {
        let mut impact = Impact::assess(self.api, name)?;
        impact.quorum.take_if(|voters| allows_few_voters && *voters < 3);
        if self.action == Action::Reboot {
            impact.only_copies.clear();
        }
        Ok(impact.describe(name).into_iter().next())
    }

    fn drain_and_request<'m>(
        &self,
        machine: &'m Value,
        allows_few_voters: bool,
    ) -> anyhow::Result<Drain<'m>> {
        let name = object::name(machine);
        let drain = Drain::new(name, &self.api.items(PODS)?);
        drain::cordon(self.api, name)?;
        let advance = || match drain.advance(self.api)? {
            None => self.find_obstacle(name, allows_few_voters),
            obstacle => Ok(obstacle),
        };
        let Err(error) =
            self.wait(&format!("draining {name}"), advance).and_then(|()| self.request(machine))
        else {
            return Ok(drain);
        };
        let state = if drain::uncordon(self.api, name).is_ok() {
            "the drain is cancelled"
        } else {
            "it stays cordoned"
        };
        Err(error.context(format!("no {} of {name}, and {state}", self.action.describe()[0])))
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
            drain::uncordon(self.api, name).map(|()| None)
        })
    }

    /// Stops the pods with volumes, then the workers, then the voters. A step that fails does not keep the machines on.
    fn stop_cluster(&self, nodes: &[Value]) -> anyhow::Result<()> {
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
        for (machine, node) in voters {
            stop(machine, node);
        }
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
