//! Seeded runs of concurrent patches, reboots, an upgrade and leader changes, with a replicated volume on the workers.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};

use podium_types::ObjectKey;
use podium_types::kind::resources::{MACHINE_OPERATIONS, MACHINES};
use podium_types::kinds::podium::machine_operation::{
    DISRUPTION, Disruption, DisruptionStep, MachineAction,
};
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use serde_json::{Value, json};

use super::replicated_volumes::with_database;
use super::upgrade;
use crate::support::replicated_volumes::ReplicatedCluster;

const NAMES: [&str; 5] = ["n2", "n3", "n4", "n5", "n6"];
const VOTERS: [&str; 3] = ["n4", "n5", "n6"];

struct Scenario {
    setup: ReplicatedCluster,
    seed: u64,
    random: DefaultHasher,
    /// The machines that planned work has taken, and the seconds until they return.
    down: BTreeMap<&'static str, usize>,
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new(MACHINES, "", name)
}

impl Scenario {
    fn new(seed: u64) -> Self {
        let mut setup = with_database(&[""; 5]);
        for name in NAMES {
            let status = json!({"voter": VOTERS.contains(&name), "bootID": "first", "os": {"running": upgrade::slot("0.1.0")}});
            setup.cluster.patch(&key(name), Some("status"), json!({"status": status}));
        }
        Self { setup, seed, random: DefaultHasher::new(), down: BTreeMap::new() }
    }

    fn draw(&mut self, bound: usize) -> usize {
        self.random.write_u64(self.seed);
        usize::try_from(self.random.finish()).unwrap() % bound
    }

    fn read(&self, name: &str) -> Value {
        self.setup.cluster.api.get(&key(name)).unwrap()
    }

    fn set_disruption(&mut self, name: &str, value: Option<&str>) {
        self.setup.cluster.patch(
            &key(name),
            None,
            json!({"metadata": {"annotations": {DISRUPTION: value}}}),
        );
    }

    fn request_work(&mut self, second: usize) {
        let name = NAMES[self.draw(NAMES.len())];
        match self.draw(10) {
            0 if Disruption::read(&self.read(name)).is_none() => self.set_disruption(name, Some("{}")),
            1 => self.setup.cluster.put(json!({
                "apiVersion": "podium.dev/v1", "kind": "MachineOperation", "metadata": {"name": format!("reboot-{second}")},
                "spec": {"action": "Reboot", "machines": [name]},
            })),
            2 => self.setup.cluster.lead("n1"),
            _ => {}
        }
    }

    fn run_machine(&mut self, name: &'static str) {
        let machine = self.read(name);
        let work = Disruption::read(&machine).unwrap_or_default();
        let patches = work.action == MachineAction::Patch && work.step == DisruptionStep::Granted;
        let reboots = work.ends_boot(machine["status"]["bootID"].as_str().unwrap());
        let upgrades = machine["spec"]["os"]["boot"] == true && !is_upgraded(&machine);
        match self.down.remove(name) {
            None if patches || reboots || upgrades => {
                self.setup.switch(name, false);
                let seconds = self.draw(6);
                self.down.insert(name, seconds);
                return;
            }
            None => {}
            Some(0) => {
                self.setup.switch(name, true);
                let boot = self.draw(usize::MAX).to_string();
                self.setup.cluster.patch(
                    &key(name),
                    Some("status"),
                    json!({"status": {"bootID": boot}}),
                );
                if patches {
                    self.set_disruption(name, None);
                }
            }
            Some(seconds) => {
                self.down.insert(name, seconds - 1);
                return;
            }
        }
        upgrade::step_machine(&mut self.setup.cluster, name, false);
    }

    fn check(&self) {
        let Self { seed, down, .. } = self;
        assert!(
            VOTERS.iter().filter(|name| down.contains_key(**name)).count() <= 1,
            "seed {seed}: {down:?}"
        );
        let (_, volume) = self.setup.cluster.api.cache().all::<ReplicatedVolume>().next().unwrap();
        let is_available =
            volume.in_sync().any(|replica| !down.contains_key(replica.node_name.as_str()));
        assert!(is_available, "seed {seed}: {down:?} have the last replica: {:?}", volume.status);
    }

    fn is_finished(&self) -> bool {
        let operations = self.setup.cluster.api.list(&MACHINE_OPERATIONS);
        operations.iter().all(|(_, operation)| operation["status"]["phase"] == "Succeeded")
            && NAMES
                .iter()
                .map(|name| self.read(name))
                .all(|machine| is_upgraded(&machine) && Disruption::read(&machine).is_none())
    }
}

fn is_upgraded(machine: &Value) -> bool {
    machine["status"]["os"]["running"] == upgrade::slot("0.2.0")
}

fn run(seed: u64) {
    let mut scenario = Scenario::new(seed);
    let upgrade_at = scenario.draw(10);
    for second in 0..600 {
        if second == upgrade_at {
            let limit = 1 + scenario.draw(3);
            // With a canary that is already upgraded, both workers are next.
            if scenario.draw(2) == 0 {
                upgrade::set_os(
                    &mut scenario.setup.cluster,
                    "n6",
                    &json!({"running": upgrade::slot("0.2.0")}),
                );
            }
            upgrade::request_upgrade(&mut scenario.setup.cluster, "0.2.0");
            scenario
                .setup
                .cluster
                .respec(&upgrade::upgrade_key(), json!({"maxUnavailable": limit}));
        }
        if second < 20 {
            scenario.request_work(second);
        } else if scenario.is_finished() {
            return;
        }
        scenario.setup.run(1);
        NAMES.into_iter().for_each(|name| scenario.run_machine(name));
        scenario.check();
    }
    let cluster = &scenario.setup.cluster;
    panic!(
        "seed {seed} is stuck: {} {:?}",
        cluster.status(&upgrade::upgrade_key()),
        cluster.api.list(&MACHINE_OPERATIONS)
    );
}

#[test]
fn planned_work_keeps_the_quorum_and_a_replica() {
    [0, 1, 135].into_iter().for_each(run);
}

#[test]
fn voter_that_is_still_stopping_its_pods_holds_up_the_reboot_of_another() {
    let mut scenario = Scenario::new(0);
    let set_shutting_down = |scenario: &mut Scenario, value: Value| {
        let status = json!({"status": {"shuttingDown": value}});
        scenario.setup.cluster.patch(&key("n4"), Some("status"), status);
    };
    set_shutting_down(&mut scenario, json!(true));
    scenario.setup.cluster.put(json!({
        "apiVersion": "podium.dev/v1", "kind": "MachineOperation", "metadata": {"name": "reboot"},
        "spec": {"action": "Reboot", "machines": ["n5"]},
    }));
    scenario.setup.run(10);
    assert_eq!(Disruption::read(&scenario.read("n5")), None);
    set_shutting_down(&mut scenario, Value::Null);
    scenario.setup.run(10);
    assert!(Disruption::read(&scenario.read("n5")).is_some());
}

#[test]
fn shutdown_flag_that_a_rolled_back_voter_cannot_clear_holds_up_nothing() {
    for (version, is_granted) in [("0.4.0", false), ("0.3.0", true), ("0.2.0", true)] {
        let mut scenario = Scenario::new(0);
        scenario.setup.cluster.put(json!({
            "apiVersion": "podium.dev/v1", "kind": "MachineOperation", "metadata": {"name": "reboot"},
            "spec": {"action": "Reboot", "machines": ["n5"]},
        }));
        let status = json!({"status": {"shuttingDown": true, "version": version}});
        scenario.setup.cluster.patch(&key("n4"), Some("status"), status);
        scenario.setup.run(10);
        assert_eq!(Disruption::read(&scenario.read("n5")).is_some(), is_granted, "{version}");
    }
}

mod long {
    #[test]
    fn planned_work_keeps_the_quorum_and_a_replica_in_500_seeds() {
        (0..500).for_each(super::run);
    }
}
