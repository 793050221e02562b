//! Upgrade invariants, checked after every step.
//!
//! - Voters reboot one at a time, and no more machines are down than allowed.
//! - A version that has not yet booted successfully is tried on only one machine.
//! - No machine is told to reboot while its pods cannot be evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::kinds::podium::machine_operation::{Disruption, DisruptionStep};
use podium_types::{ObjectKey, OsOrder, OsPhase, OsStatus, from_value};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor;
use crate::invariants::{Invariants, MEMORY, controller, number, text};

#[derive(Default)]
pub(super) struct UpgradeChecker {
    /// The time since which each PodDisruptionBudget has allowed no eviction.
    shut: BTreeMap<ObjectKey, Duration>,
    /// Binding time by pod UID.
    bound: BTreeMap<String, Duration>,
    rebooting: BTreeSet<String>,
    /// Machines that were ordered to reboot, by ClusterUpgrade generation.
    told: BTreeSet<(i64, String)>,
}

/// The upgrade-related fields of a Machine object.
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) votes: bool,
    pub(super) order: OsOrder,
    pub(super) status: OsStatus,
}

impl Machine {
    /// All Machines that have upgrade instructions (`spec.os`) and an OS status.
    pub(super) fn all(rules: &Invariants) -> Vec<Self> {
        let machine = |(key, machine): (&ObjectKey, &Value)| {
            Some(Self {
                name: key.name.clone(),
                votes: machine.pointer("/status/voter") == Some(&Value::Bool(true)),
                order: from_value(machine.pointer("/spec/os")?).ok()?,
                status: from_value(machine.pointer("/status/os")?).ok()?,
            })
        };
        rules.of("machines").filter_map(machine).collect()
    }

    /// Returns whether the machine was ordered to reboot and has not reported the result.
    fn is_away(&self) -> bool {
        let ends = [OsPhase::Running, OsPhase::FellBack, OsPhase::Refused];
        let ended = self.status.generation == self.order.generation;
        self.order.boot && !(ended && ends.contains(&self.status.phase))
    }
}

/// Whether a node is cordoned for its upgrade.
pub(super) fn is_cordoned(node: &Value) -> bool {
    node.pointer("/spec/unschedulable") == Some(&Value::Bool(true))
        && text(node, "/metadata/annotations/podium.dev~1cordoned-by") == "upgrade"
}

impl UpgradeChecker {
    /// Checks the current state against the invariants.
    pub(super) fn look(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        let rules = cluster.rules();
        let verdict =
            check_budget(&rules).and_then(|()| absences(&rules)).and_then(|()| self.proofs(&rules));
        verdict.and_then(|()| self.check_drains(&rules)).map_err(Violation::Rule)
    }

    fn proofs(&mut self, rules: &Invariants) -> Result<(), String> {
        let Some((_, upgrade)) = rules.of("clusterupgrades").next() else { return Ok(()) };
        let generation = number(upgrade, "/metadata/generation").unwrap_or_default();
        let digest = text(upgrade, "/spec/image/digest");
        let machines = Machine::all(rules);
        let is_told = |machine: &&Machine| {
            let OsOrder { boot, image, generation: of, .. } = &machine.order;
            *boot && image.digest == digest && *of == generation
        };
        let told = machines.iter().filter(is_told).map(|it| (generation, it.name.clone()));
        let before = std::mem::replace(&mut self.told, told.collect());
        let serves = |machine: &Machine| {
            machine.status.running.blessed && machine.status.running.digest == digest
        };
        match self.told.difference(&before).next() {
            Some((_, name)) if self.told.len() > 1 && !machines.iter().any(serves) => {
                let others = self.told.len() - 1;
                Err(format!("{name} is to try a version that serves nowhere, as {others} did"))
            }
            _ => Ok(()),
        }
    }

    fn check_drains(&mut self, rules: &Invariants) -> Result<(), String> {
        let now = executor::with(|core| core.now());
        let shut = rules.of("poddisruptionbudgets").filter(|(_, budget)| {
            number(budget, "/status/disruptionsAllowed").unwrap_or_default() == 0
        });
        keep(&mut self.shut, shut.map(|(key, _)| key.clone()), now);
        let bound = rules.of("pods").filter(|(_, pod)| text(pod, "/status/phase") == "Running");
        keep(&mut self.bound, bound.map(|(_, pod)| text(pod, "/metadata/uid").to_owned()), now);
        let away = Machine::all(rules).into_iter().filter(Machine::is_away);
        let rebooting = away.map(|machine| machine.name).collect();
        let before = std::mem::replace(&mut self.rebooting, rebooting);
        for node in self.rebooting.difference(&before) {
            if let Some(pod) = self.stuck_on(node, rules, now) {
                return Err(format!(
                    "{node} was told to reboot, and its pod {pod} may not leave it"
                ));
            }
        }
        Ok(())
    }

    /// Finds a pod on the node that a PodDisruptionBudget has protected from eviction for longer than a controller's decision can lag.
    fn stuck_on<'a>(&self, node: &str, rules: &'a Invariants, now: Duration) -> Option<&'a str> {
        let is_old = |since: Option<&Duration>| since.is_some_and(|since| *since + MEMORY < now);
        let is_kept = |(key, pod): &(&ObjectKey, &Value)| {
            let app = text(pod, "/metadata/labels/app");
            let mut shut = self
                .shut
                .iter()
                .filter(|(budget, _)| budget.namespace == key.namespace && budget.name == app);
            shut.any(|(_, since)| is_old(Some(since)))
        };
        let mut pods = rules.of("pods").filter(|(_, pod)| {
            let is_here = text(pod, "/spec/nodeName") == node && controller(pod).is_some();
            is_here && is_old(self.bound.get(text(pod, "/metadata/uid")))
        });
        pods.find(is_kept).map(|(key, _)| key.name.as_str())
    }
}

/// Records when each key first appeared, and drops absent keys.
fn keep<K: Ord>(known: &mut BTreeMap<K, Duration>, there: impl Iterator<Item = K>, at: Duration) {
    let mut before = std::mem::take(known);
    known.extend(there.map(|key| {
        let since = before.remove(&key).unwrap_or(at);
        (key, since)
    }));
}

fn absences(rules: &Invariants) -> Result<(), String> {
    let Some((_, upgrade)) = rules.of("clusterupgrades").next() else { return Ok(()) };
    let machines = Machine::all(rules);
    let names = |some: &[&Machine]| {
        some.iter().map(|machine| machine.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let away: Vec<&Machine> = machines.iter().filter(|machine| machine.is_away()).collect();
    let voters: Vec<&Machine> = away.iter().copied().filter(|machine| machine.votes).collect();
    if voters.len() > 1 {
        return Err(format!("{} vote and are told to go down at once", names(&voters)));
    }
    let generation = number(upgrade, "/metadata/generation").unwrap_or_default();
    let is_current = |machine: &&Machine| machine.order.generation == generation;
    let away: Vec<&Machine> = away.into_iter().filter(is_current).collect();
    let most = number(upgrade, "/spec/maxUnavailable").unwrap_or(1);
    if i64::try_from(away.len()).unwrap_or(i64::MAX) > most {
        return Err(format!("{} are told to go down, and {most} may", names(&away)));
    }
    Ok(())
}

/// Upgrades, reboots and patches together must leave a majority of the voters.
fn check_budget(rules: &Invariants) -> Result<(), String> {
    let voters: Vec<_> =
        rules.of("machines").filter(|(_, machine)| machine["status"]["voter"] == true).collect();
    let upgrading =
        Machine::all(rules).into_iter().filter(|machine| machine.votes && machine.is_away());
    let granted = voters.iter().filter(|(_, machine)| {
        Disruption::read(machine).is_some_and(|work| work.step == DisruptionStep::Granted)
    });
    let away: BTreeSet<String> = upgrading
        .map(|machine| machine.name)
        .chain(granted.map(|(key, _)| key.name.clone()))
        .collect();
    if away.len() > 1 && 2 * away.len() >= voters.len() {
        Err(format!("planned work takes {away:?} of {} voters", voters.len()))
    } else {
        Ok(())
    }
}
