//! The simulation loop of `podium plan`. Runs the controllers and the simulated nodes in turn, and advances the
//! simulated clock when both are idle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::executor::block_on;
use podium_api::{Status, User};
use podium_controllers::driver::{Action, Call, CallResult, Driver, Input};
use podium_controllers::machines::node_health::{Heartbeat, NodeHealth, Timings, eviction_delay};
use podium_controllers::machines::{leader_lease, node_lease};
use podium_controllers::object::ROOT_CA;
use podium_controllers::pod::Pod;
use podium_controllers::scheduler::{Scheduler, filter};
use podium_controllers::volumes::volume_drivers;
use podium_controllers::workloads::{autoscaler, cron_job, deployment, rebalancer};
use podium_controllers::{Controller, Settings, controllers};
use podium_diagnostics::plan::{PlanScope, Quorum};
use podium_types::k8s::api::coordination::v1::Lease;
use podium_types::k8s::api::core::v1::ConfigMap;
use podium_types::kind::resources::{PERSISTENT_VOLUME_CLAIMS, PODS};
use podium_types::namespace::SYSTEM;
use podium_types::{EventRecord, ObjectKey, Step};

use crate::Snapshot;
use crate::findings::Findings;
use crate::fork::{Fork, too_large};
use crate::nodes::SimulatedNodes;

/// The first clock step after a write. Each step without a write is twice as long as the previous one.
const FIRST_TICK: Duration = Duration::from_millis(250);
/// The time without a write, in addition to the cluster's pod eviction delay, after which the simulation has converged.
/// It outlasts the usual toleration of 300 s.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(360);
/// The limit on the growth of the forked store.
const MAX_GROWTH_BYTES: usize = 16 << 20;

pub(crate) struct Simulation<'a> {
    pub(crate) snapshot: &'a Snapshot<'a>,
    pub(crate) scope: &'a PlanScope,
    /// The namespaces of the objects that the request applies or deletes.
    pub(crate) changed_namespaces: BTreeSet<String>,
    /// Those objects, as findings name them.
    pub(crate) changed_objects: BTreeSet<String>,
    pub(crate) fork: Fork,
    pub(crate) driver: Driver,
    pub(crate) nodes: SimulatedNodes,
    pub(crate) findings: Findings,
    /// The quorum while machines were down that are back by now.
    pub(crate) lowest_quorum: Option<Quorum>,
    /// The objects that were written or deleted.
    pub(crate) changed_keys: BTreeSet<ObjectKey>,
    /// The pods that were written, or that ran on a lost machine.
    pub(crate) changed_pods: BTreeSet<ObjectKey>,
    /// The workloads whose pods or PVCs the API rejected during the latest clock step, with the error.
    pub(crate) rejected_creates: BTreeMap<ObjectKey, String>,
}

impl<'a> Simulation<'a> {
    /// Forks the snapshot. The machines in `lost` send no heartbeats.
    pub(crate) fn new(
        snapshot: &'a Snapshot<'a>,
        scope: &'a PlanScope,
        lost: &[String],
    ) -> Result<Self, Status> {
        let fork = Fork::new(snapshot.pipeline, &snapshot.view)?;
        let cache = &snapshot.cache;
        let up: BTreeSet<_> =
            snapshot.reachable.iter().filter(|name| !lost.contains(name)).cloned().collect();
        let lease = cache.named::<Lease>(SYSTEM, leader_lease::NAME);
        let holder = lease.and_then(|lease| lease.spec.as_ref()?.holder_identity.as_ref());
        // The leader stays if it is up. Otherwise the first voter that is up takes over.
        let leader = holder.into_iter().chain(snapshot.voters()).find(|name| up.contains(*name));
        let ca = cache
            .named::<ConfigMap>(SYSTEM, ROOT_CA)
            .and_then(|config_map| config_map.data.as_ref()?.get("ca.crt"));
        let settings = Settings {
            leader: leader.cloned().unwrap_or_default(),
            root_ca_pem: ca.cloned().unwrap_or_default(),
            ..Settings::default()
        };
        let now = fork.pipeline.now();
        // The failure detector must not mistake the long clock steps for a paused leader.
        let timings = Timings { stall_threshold: Duration::MAX, ..Timings::default() };
        let health = NodeHealth::new(timings, &settings.leader, now.monotonic);
        let driver = Driver::resume(simulated_controllers(&settings), cache.clone())
            .with_health_monitor(health, now);
        let nodes = SimulatedNodes::new(cache, up);
        Ok(Self {
            snapshot,
            scope,
            changed_namespaces: BTreeSet::new(),
            changed_objects: BTreeSet::new(),
            fork,
            driver,
            nodes,
            findings: Findings::default(),
            lowest_quorum: None,
            changed_keys: BTreeSet::new(),
            changed_pods: BTreeSet::new(),
            rejected_creates: BTreeMap::new(),
        })
    }

    /// Notes an object that the request applies or deletes.
    ///
    /// # Errors
    /// Its namespace is outside the scope. For a cluster-scoped object, only the user's permissions count.
    pub(crate) fn note_change(&mut self, kind: &str, key: &ObjectKey) -> Result<(), Status> {
        if !key.namespace.is_empty() && !self.scope.includes(&key.namespace) {
            let message =
                format!("the plan is not authorized for the namespace {:?}", key.namespace);
            return Err(Status::forbidden(&key.resource, &key.name, &message));
        }
        self.changed_namespaces.insert(key.namespace.clone());
        self.changed_objects.insert(crate::findings::describe(kind, key));
        Ok(())
    }

    pub(crate) fn quorum(&self) -> Quorum {
        let voters = self.snapshot.voters().count();
        let available = self.snapshot.voters().filter(|name| self.nodes.is_up(name)).count();
        Quorum { voters, available, holds: available > voters / 2 }
    }

    /// Runs until nothing changes any more. `client` is called at every clock step, like a command that retries its
    /// requests.
    pub(crate) fn converge(&mut self, client: &mut dyn FnMut(&Fork)) -> Result<(), Status> {
        let quiet_period = QUIET_PERIOD.saturating_add(eviction_delay(self.driver.cache()));
        self.converge_within(quiet_period, client)
    }

    /// Like [`Self::converge`], with this time without a change.
    pub(crate) fn converge_within(
        &mut self,
        quiet_period: Duration,
        client: &mut dyn FnMut(&Fork),
    ) -> Result<(), Status> {
        let mut tick = FIRST_TICK;
        while tick < quiet_period {
            let revision = self.fork.view().revision();
            self.step(tick, client)?;
            tick = if self.fork.view().revision() == revision {
                tick.saturating_mul(2)
            } else {
                FIRST_TICK
            };
        }
        Ok(())
    }

    /// Advances the time, and lets the controllers, the client and the nodes act once.
    pub(crate) fn step(
        &mut self,
        tick: Duration,
        client: &mut dyn FnMut(&Fork),
    ) -> Result<(), Status> {
        self.rejected_creates.clear();
        self.fork.advance_clock(tick);
        self.send_heartbeats();
        self.run_controllers()?;
        client(&self.fork);
        self.run_controllers()?;
        self.nodes.work(&self.fork, self.driver.cache(), &mut self.findings)?;
        self.run_controllers()?;
        Ok(())
    }

    /// Sends a heartbeat for each running node. A restarted node reports the readiness that it has in the real cluster.
    fn send_heartbeats(&mut self) {
        let now = self.fork.pipeline.now();
        for name in &self.nodes.up {
            let cache = if self.nodes.restarted.contains(name) {
                &self.snapshot.cache
            } else {
                self.driver.cache()
            };
            let ready = cache.node(name).is_some_and(|node| filter::ready(node));
            self.driver.step(
                now,
                Input::Heartbeat(Heartbeat {
                    from: name.clone(),
                    ready,
                    peer_contact_ages: BTreeMap::new(),
                }),
            );
        }
    }

    /// Runs the controllers until they are idle, without advancing the clock.
    pub(crate) fn run_controllers(&mut self) -> Result<(), Status> {
        let now = self.fork.pipeline.now();
        let mut actions = VecDeque::new();
        loop {
            self.check_limits()?;
            actions.extend(self.deliver_events()?);
            let input = match actions.pop_front() {
                Some(Action::Run { run, controller, key, calls }) => {
                    Input::Finished { run, results: self.execute(controller, &key, &calls) }
                }
                Some(Action::Fence { run }) => {
                    Input::Fenced { run, revision: self.fork.view().revision().0 }
                }
                // Events are discarded, and requests to metrics servers and scheduler extenders are not sent.
                Some(_) => continue,
                None if self.driver.next_wake() == Some(Duration::ZERO) => continue,
                None => return Ok(()),
            };
            actions.extend(self.driver.step(now, input));
        }
    }

    /// Writes the statuses of Ingresses, Gateways and routes, and returns the Events that the leader would record.
    pub(crate) fn build_routes(&mut self) -> Result<Vec<EventRecord>, Status> {
        // A Gateway or class with its own address needs a Service first.
        self.write_route_statuses()?;
        self.write_route_statuses()
    }

    fn write_route_statuses(&mut self) -> Result<Vec<EventRecord>, Status> {
        let routes = self.fork.pipeline.plan_routes(&self.fork.view());
        for step in routes.steps {
            let has_status = matches!(&step, Step::Patch { subresource: Some("status"), .. });
            if self.fork.call(step).is_err() && has_status {
                let unknown = "The status of a Gateway or route could not be updated, so their findings may \
                    be outdated.";
                self.findings.unknowns.insert(unknown.to_owned());
            }
        }
        self.run_controllers()?;
        Ok(routes.events)
    }

    pub(crate) fn check_limits(&self) -> Result<(), Status> {
        if (self.snapshot.is_overdue)() {
            return Err(Status::timeout("the plan exceeds its time limit; plan a smaller change"));
        }
        let growth = self.fork.view().bytes().saturating_sub(self.snapshot.view.bytes());
        if growth > MAX_GROWTH_BYTES { Err(too_large()) } else { Ok(()) }
    }

    /// Passes the new writes to the controllers and the nodes, and notes Services that have lost their last Ready pod.
    /// Returns the actions that the controllers request.
    fn deliver_events(&mut self) -> Result<Vec<Action>, Status> {
        let events = self.fork.take_events()?;
        let keys: Vec<_> = events.iter().map(|event| event.key.clone()).collect();
        let pods_before = keys.iter().filter_map(|key| self.driver.cache().get::<Pod>(key));
        let previously_ready: Vec<_> =
            pods_before.filter(|pod| pod.ready() && pod.active()).cloned().collect();
        let through = self.fork.view().revision().0;
        let actions =
            self.driver.step(self.fork.pipeline.now(), Input::Observed { events, through });
        for pod in previously_ready {
            self.findings.check_services(self.driver.cache(), &pod, &|node| self.nodes.is_up(node));
        }
        let pods =
            keys.iter().filter(|key| key.resource == PODS && self.scope.includes(&key.namespace));
        self.changed_pods.extend(pods.cloned());
        self.changed_keys.extend(keys.iter().cloned());
        self.nodes.observe(&self.snapshot.cache, self.driver.cache(), keys);
        Ok(actions)
    }

    /// Makes a controller's API calls, and records rejected creates and preemptions.
    fn execute(&mut self, controller: &str, key: &ObjectKey, calls: &[Call]) -> Vec<CallResult> {
        let user = User::system(&format!("controller:{controller}"));
        let results =
            block_on(podium_leader::execute_calls(&self.fork.pipeline, &user, calls.to_vec()));
        for (call, result) in calls.iter().zip(&results) {
            match (&call.step, result) {
                (Step::Create { resource, .. }, CallResult::Refused { message, .. })
                    if [PODS, PERSISTENT_VOLUME_CLAIMS].contains(resource)
                        && self.scope.includes(&key.namespace) =>
                {
                    self.rejected_creates.insert(key.clone(), message.clone());
                }
                (
                    Step::Delete { key, .. } | Step::Evict { pod: key, .. },
                    CallResult::Done { .. },
                ) if controller == Scheduler.name() => {
                    let pod = self.snapshot.cache.get::<Pod>(key);
                    if let Some(pod) = pod.filter(|pod| self.scope.includes(&pod.key.namespace)) {
                        let message =
                            format!("is preempted on {} by a pod of higher priority", pod.node);
                        self.findings.warn(
                            "Preempted",
                            crate::findings::describe("Pod", key),
                            message,
                        );
                    }
                }
                _ => {}
            }
        }
        results
    }
}

/// Returns all controllers except those that act on elapsed time or on metrics, whose changes are not effects of the
/// planned action.
fn simulated_controllers(settings: &Settings) -> Vec<Box<dyn Controller>> {
    let excluded = [
        autoscaler::Autoscaler.name(),
        cron_job::CronJobController.name(),
        deployment::RollbackController.name(),
        node_lease::NodeLease.name(),
        rebalancer::Rebalancer.name(),
        volume_drivers::ReplicaRebalancer.name(),
    ];
    let mut simulated = controllers(settings);
    simulated.retain(|controller| !excluded.contains(&controller.name()));
    simulated
}
