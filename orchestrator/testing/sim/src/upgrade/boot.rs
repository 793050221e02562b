//! A simulated machine in the rolling upgrade simulation. It can become the leader, reports its pods as running, and carries out the
//! upgrade controller's instructions for it.

use std::time::Duration;

use podium_api::User;
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::machine_config_patch::{PROGRESS, PatchProgress, PatchTrial};
use podium_types::kinds::podium::machine_operation::{
    DISRUPTION, Disruption, DisruptionStep, MachineAction,
};
use podium_types::{ObjectKey, OsOrder, from_value, object, to_value};
use serde_json::{Value, json};

use super::slots::UpgradeAction;
use super::votes;
use crate::api_client::{ApiClient, Outcome, Request};
use crate::cluster::{Cluster, SimStore};
use crate::executor::{self, Incarnation};
use crate::heartbeat::{Heartbeats, name_of};
use crate::invariants::{is_deleting, text};
use crate::leader;
use crate::runtime::{Sleep, spawn, spawn_in};

/// The interval at which a machine polls its upgrade instructions (`spec.os`) and its pods.
const LOOK: Duration = Duration::from_secs(1);
/// How long a version must be healthy before it is marked good.
const STEADY: Duration = Duration::from_secs(30);
/// Boot assessment deadline, shortened so that three failed attempts fit in a run.
const LIMIT: Duration = Duration::from_secs(90);
/// Range of the reboot time.
const BOOTS_IN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
/// Range of the image download time.
const COMES_IN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));

/// Starts a machine's tasks other than the store: heartbeats, controllers and the updater.
pub(crate) fn begin(cluster: &Cluster, node: u16, store: &SimStore) {
    cluster.fleet().power_on(node);
    let pulse = Heartbeats::default();
    cluster.hear_with(node, &pulse);
    drop(spawn(pulse.clone().beat(cluster.clone(), node)));
    drop(spawn(leader::run(cluster.clone(), node, store.clone(), pulse)));
    let machine = Machine {
        cluster: cluster.clone(),
        node,
        store: store.clone(),
        boot: executor::with(|core| core.now()).as_micros().to_string(),
        access: ApiClient::new(
            cluster.clone(),
            node,
            User::system(&format!("node:{}", name_of(node))),
        ),
    };
    drop(spawn(machine.live()));
}

struct Machine {
    cluster: Cluster,
    node: u16,
    store: SimStore,
    access: ApiClient,
    boot: String,
}

impl Machine {
    async fn live(self) {
        self.register().await;
        let (mut serves, mut tried) = (Duration::ZERO, Duration::ZERO);
        loop {
            Sleep::after(LOOK).await;
            // The assessment timer pauses without a leader, which is not the version's fault.
            let Ok(view) = self.store.read().await else {
                serves = Duration::ZERO;
                continue;
            };
            (serves, tried) = (serves + LOOK, tried + LOOK);
            let (is_blessed, works) = self.cluster.fleet().trial(self.node);
            if !is_blessed && works && serves >= STEADY {
                self.cluster.fleet().bless(self.node);
            } else if !is_blessed && tried >= LIMIT {
                return self.reboot();
            }
            self.run_pods(&view).await;
            if self.follow_grant(&view).await {
                return self.reboot();
            }
            match self.obey(&view).await {
                UpgradeAction::Nothing => {}
                UpgradeAction::Fetch(release) => {
                    Sleep::after(executor::with(|core| core.between(COMES_IN.0, COMES_IN.1))).await;
                    self.cluster.fleet().stage(self.node, release);
                }
                UpgradeAction::Boot => return self.reboot(),
            }
        }
    }

    async fn register(&self) {
        let name = name_of(self.node);
        let machine = json!({
            "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name},
        });
        let request = Request::Create { resource: resources::MACHINES, object: machine };
        self.access.insist(request).await;
        let offers = json!({"cpu": "4", "memory": "4Gi", "pods": "110"});
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
            "status": {
                "capacity": offers, "allocatable": offers,
                "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}],
            },
        });
        self.access.ensure_node(&name, node).await;
    }

    /// Reports upgrade progress and returns the next action. A reboot is reported first with a resourceVersion precondition, so a change to
    /// the Machine's `spec.os` cancels the reboot.
    async fn obey(&self, view: &View) -> UpgradeAction {
        let key = ObjectKey::new(resources::MACHINES, "", name_of(self.node));
        let Some(record) = view.get(&key.storage_key()) else { return UpgradeAction::Nothing };
        let mut machine: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        object::set_resource_version(&mut machine, Some(record.mod_revision.0));
        let order = from_value::<OsOrder>(&machine["spec"]["os"]).ok();
        let (status, act) = self.cluster.fleet().follow(self.node, order.as_ref());
        let status = json!({"voter": votes(self.node), "bootID": self.boot, "os": to_value(&status).unwrap_or_default()});
        if machine["status"] != status {
            machine["status"] = status;
            let request = Request::Update { key, part: Some("status"), object: machine };
            if !matches!(self.access.call(request).await, Outcome::Done { .. }) {
                return UpgradeAction::Nothing;
            }
        }
        if let (UpgradeAction::Boot, Some(order)) = (&act, order) {
            self.cluster.fleet().prefer_other(self.node, order.generation);
        }
        act
    }

    /// Returns whether to reboot. A patch takes the machine away too, as a bad one does until it is reverted.
    async fn follow_grant(&self, view: &View) -> bool {
        let key = ObjectKey::new(resources::MACHINES, "", name_of(self.node));
        let Some(record) = view.get(&key.storage_key()) else { return false };
        let machine: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        let Some(work) =
            Disruption::read(&machine).filter(|work| work.step == DisruptionStep::Granted)
        else {
            return false;
        };
        if work.action != MachineAction::Patch {
            return work.ends_boot(&self.boot);
        }
        let starts = work.boot == self.boot;
        let trial =
            PatchProgress { trial: Some(PatchTrial::default()), ..PatchProgress::default() };
        let annotations = if starts {
            json!({PROGRESS: json!(trial).to_string()})
        } else {
            json!({PROGRESS: null, DISRUPTION: null})
        };
        let patch = json!({"metadata": {"resourceVersion": record.mod_revision.to_string(), "annotations": annotations}});
        matches!(
            self.access.call(Request::Patch { key, part: None, patch }).await,
            Outcome::Done { .. }
        ) && starts
    }

    /// Reboots the machine after a delay.
    fn reboot(&self) {
        let (cluster, node) = (self.cluster.clone(), self.node);
        tracing::info!(node, "reboots");
        let takes = executor::with(|core| core.between(BOOTS_IN.0, BOOTS_IN.1));
        drop(spawn_in(Incarnation::HARNESS, async move {
            Sleep::after(takes).await;
            cluster.boot(node);
        }));
        self.cluster.crash(node);
    }

    /// Marks this node's pods as running once they are bound, and removes them once they are deleted.
    async fn run_pods(&self, view: &View) {
        let name = name_of(self.node);
        let prefix = ObjectKey::prefix(&resources::PODS, None);
        let pods: Vec<Value> = view
            .range(&prefix)
            .filter_map(|record| serde_json::from_slice(&record.value).ok())
            .filter(|pod| text(pod, "/spec/nodeName") == name)
            .collect();
        for pod in pods {
            let key = object::key_of(resources::PODS, &pod);
            let request = if is_deleting(&pod) {
                let uid = Some(object::uid(&pod).to_owned());
                Request::Delete { key, uid, grace_seconds: Some(0), propagation: None }
            } else if text(&pod, "/status/phase") != "Running" {
                let ready = json!([{"type": "Ready", "status": "True"}]);
                let patch = json!({"status": {"phase": "Running", "conditions": ready}});
                Request::Patch { key, part: Some("status"), patch }
            } else {
                continue;
            };
            self.access.call(request).await;
        }
    }
}
