//! Load scenarios of the scale test.

use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum;
use podium_scale::usage::CpuTime;
use podium_scale::workload::{self, NAMESPACE, deploy};
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, Propagation, Step};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::measure::{Measurement, Stopwatch};
use crate::member::MemberCommand;

/// The name of the Deployment that the scenario `pods` creates.
const WEB: &str = "web";
/// The names of the Deployments with one pod per node, whose pods cannot be rescheduled after a node failure.
const SPREAD: &str = "spread";
const APART: &str = "apart";
/// The names used in the Service scenarios.
const SHOP: &str = "shop";
const CHANGING: &str = "changing";
/// Number of concurrent user requests.
const AT_ONCE: usize = 16;
/// Repetitions of operations that are too fast to measure once.
const TIMES: usize = 10;
/// Number of Deployments created in one burst.
const BURSTS: usize = 20;
/// Pods per node in a full cluster.
const PODS_EACH: usize = 30;
/// Duration of the idle baseline measurement.
const FIRST_REST: Duration = Duration::from_secs(4);

/// A load scenario. The first four always run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// The nodes get their Machines and Nodes.
    #[value(hide = true)]
    Enrol,
    /// All nodes connect at once and receive their initial state.
    #[value(hide = true)]
    Connect,
    /// The controllers start.
    #[value(hide = true)]
    Lead,
    /// The cluster idles without pods.
    #[value(hide = true)]
    Rest,
    /// A Deployment gets ten pods for each node, up to 30,000.
    Pods,
    /// A Deployment like that of `pods` is bound to nodes, which do not start it.
    Bind,
    /// One pod is deleted and replaced; requires `pods`.
    Death,
    /// A Deployment with a pod for each node, to be spread evenly over all.
    Spread,
    /// A Deployment with a pod for each node and required anti-affinity.
    Apart,
    /// As many Deployments as there are nodes, up to 2,000, of ten pods each.
    Deployments,
    /// As many Services as there are nodes, each with an endpoint.
    Services,
    /// An endpoint change propagates to all nodes; requires `services`.
    Endpoint,
    /// Twenty Deployments are created at once: thirty pods per node, up to 30,000.
    Overload,
    /// The cluster grows to thirty pods for each node.
    Fill,
    /// The cluster idles.
    Idle,
    /// The cluster idles while another thread keeps a core busy.
    Busy,
    /// A tenth of the nodes, up to 100, fail, and their pods are rescheduled.
    Rack,
}

/// Runs scenarios against a cluster.
pub(crate) struct ScenarioRunner {
    pub(crate) cluster: Cluster,
    /// Replica count override for the first Deployment.
    pub(crate) pods: Option<usize>,
    /// Duration of the idle measurement.
    pub(crate) idle: Duration,
    /// The members' idle CPU time per second, once measured.
    pub(crate) rest: CpuTime,
}

impl Scenario {
    pub(crate) const FIRST: [Self; 4] = [Self::Enrol, Self::Connect, Self::Lead, Self::Rest];

    /// Returns the command-line name.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

impl ScenarioRunner {
    /// Runs a scenario. Returns no row if it does not apply.
    pub(crate) fn tell(&mut self, story: Scenario) -> anyhow::Result<Option<Measurement>> {
        let (nodes, living) = (self.cluster.size.nodes, self.cluster.living);
        let pods = self.pods.unwrap_or((10 * nodes).min(30_000));
        let figures = match story {
            Scenario::Enrol => self.enrol(),
            Scenario::Connect => self.connect(),
            Scenario::Lead => self.lead(),
            Scenario::Rest => self.rest(FIRST_REST),
            Scenario::Pods => {
                self.start(format!("a Deployment of {pods} pods"), pods, vec![plain(WEB, pods)])
            }
            Scenario::Bind => self.bind(pods),
            Scenario::Busy => self.busy(),
            Scenario::Death => self.death(),
            Scenario::Spread => {
                let step = deploy(SPREAD, living, &workload::spread(SPREAD));
                self.start(format!("{living} pods with required spread"), living, vec![step])
            }
            Scenario::Apart => {
                let step = deploy(APART, living, &workload::apart(APART));
                self.start(format!("{living} pods with anti-affinity"), living, vec![step])
            }
            Scenario::Deployments => self.deployments("app", nodes.min(2000), 10),
            Scenario::Services => self.services(),
            Scenario::Endpoint => self.endpoint(),
            Scenario::Overload => self.overload(),
            Scenario::Fill => {
                let (pods, _) = self.keys(resources::PODS, None, "")?;
                match (PODS_EACH * nodes).saturating_sub(pods).div_ceil(1000) {
                    0 => return Ok(None),
                    count => self.deployments("fill", count, 1000),
                }
            }
            Scenario::Idle => self.rest(self.idle),
            Scenario::Rack => self.rack(),
        };
        Ok(Some(Measurement { story: story.name(), ..figures? }))
    }

    fn enrol(&self) -> anyhow::Result<Measurement> {
        let (cluster, size) = (&self.cluster, self.cluster.size);
        let mut watch = Stopwatch::start(cluster)?;
        cluster.ask::<()>(&MemberCommand::Enrol(cluster.keys.clone()))?;
        cluster.until("all members know all machines", |sight| {
            Ok(sight.members.iter().all(|look| look.machines == size.nodes + size.members))
        })?;
        watch.done()?;
        watch.stop("a node enrols".to_owned(), size.nodes as f64, self.rest)
    }

    fn connect(&self) -> anyhow::Result<Measurement> {
        let (cluster, size) = (&self.cluster, self.cluster.size);
        let mut watch = Stopwatch::start(cluster)?;
        cluster.live()?;
        cluster.until("all nodes follow, and all voters hear them", |sight| {
            Ok(sight.nodes.revision > Some(0) && sight.nodes.greetings == size.nodes * size.members)
        })?;
        watch.done()?;
        self.note_bytes(&mut watch, 1)?;
        watch.stop("a node connects, with all others".to_owned(), size.nodes as f64, self.rest)
    }

    fn lead(&self) -> anyhow::Result<Measurement> {
        let mut watch = Stopwatch::start(&self.cluster)?;
        self.cluster.lead()?;
        self.cluster.settle()?;
        watch.done()?;
        let nodes = self.cluster.size.nodes as f64;
        watch.stop("the controllers begin, for each node".to_owned(), nodes, self.rest)
    }

    /// Measures idle CPU usage, in milliseconds per 100 ms (percent of a core).
    fn rest(&mut self, span: Duration) -> anyhow::Result<Measurement> {
        self.cluster.settle()?;
        let (pods, _) = self.keys(resources::PODS, None, "")?;
        let mut watch = Stopwatch::start(&self.cluster)?;
        std::thread::sleep(span);
        watch.done()?;
        let tenths = watch.elapsed().as_secs_f64() * 10.0;
        let figures = watch.stop(format!("idle with {pods} pods"), tenths, CpuTime::default())?;
        self.rest = figures.processor.times(10.0);
        Ok(figures)
    }

    fn busy(&self) -> anyhow::Result<Measurement> {
        let mut watch = Stopwatch::start(&self.cluster)?;
        while watch.elapsed() < 2 * self.idle {
            std::hint::black_box(());
        }
        watch.done()?;
        let seconds = watch.elapsed().as_secs_f64();
        watch.stop("a second with one core busy".to_owned(), seconds, self.rest)
    }

    fn bind(&self, pods: usize) -> anyhow::Result<Measurement> {
        let watch = Stopwatch::start(&self.cluster)?;
        self.cluster.call(vec![plain(workload::NEVER_STARTED, pods)], 1)?;
        let expected = watch.before.nodes.bound + pods;
        self.cluster.until("the pods are bound", |state| Ok(state.nodes.bound >= expected))?;
        self.finish(watch, format!("{pods} pods are bound"), pods)
    }

    fn deployments(&self, name: &str, count: usize, each: usize) -> anyhow::Result<Measurement> {
        let steps = (0..count).map(|index| plain(&format!("{name}-{index}"), each)).collect();
        self.start(format!("{count} Deployments of {each} pods"), count * each, steps)
    }

    /// Measures requests that start this many pods.
    fn start(&self, title: String, pods: usize, steps: Vec<Step>) -> anyhow::Result<Measurement> {
        let mut watch = Stopwatch::probed(&self.cluster)?;
        self.cluster.call(steps, AT_ONCE)?;
        watch.await_pods(pods, |_, _| Ok(()))?;
        self.finish(watch, title, pods)
    }

    fn finish(
        &self,
        mut watch: Stopwatch<'_>,
        title: String,
        things: usize,
    ) -> anyhow::Result<Measurement> {
        watch.done()?;
        self.cluster.settle()?;
        watch.stop(title, things as f64, self.rest)
    }

    fn death(&self) -> anyhow::Result<Measurement> {
        let (pods, _) = self.keys(resources::PODS, Some(NAMESPACE), WEB)?;
        let mut watch = Stopwatch::start(&self.cluster)?;
        for replaced in 1..=TIMES {
            let (key, uid) = self.pod(NAMESPACE, WEB)?;
            let propagation = Propagation::Background;
            self.cluster
                .call(vec![Step::Delete { key, uid, grace_seconds: None, propagation }], 1)?;
            watch.await_pods(replaced, |_, _| Ok(()))?;
        }
        let figures = self.finish(watch, format!("one pod of {pods} is replaced"), TIMES)?;
        let wall_seconds = figures.wall_seconds / TIMES as f64;
        Ok(Measurement { wall_seconds, bound_per_second: None, ..figures })
    }

    fn services(&self) -> anyhow::Result<Measurement> {
        let count = self.cluster.size.nodes;
        let backends = [("steady", 1), (CHANGING, 10)];
        self.cluster.call(vec![workload::namespace(SHOP)], 1)?;
        self.cluster.settle()?;
        let steps = backends.map(|(name, pods)| workload::within(SHOP, plain(name, pods)));
        self.start(String::new(), backends.iter().map(|(_, pods)| pods).sum(), steps.into())?;
        let steady =
            (1..count).map(|index| workload::service(&format!("steady-{index}"), "steady"));
        let steps = steady.chain([workload::service(CHANGING, CHANGING)]);
        let mut watch = Stopwatch::probed(&self.cluster)?;
        self.cluster.call(steps.map(|step| workload::within(SHOP, step)).collect(), AT_ONCE)?;
        self.cluster.until("all nodes have the slices of all Services", |sight| {
            let (slices, newest) = self.keys(resources::ENDPOINT_SLICES, Some(SHOP), "")?;
            Ok(slices >= count && sight.nodes.revision >= Some(newest))
        })?;
        self.note_bytes(&mut watch, 1)?;
        self.finish(watch, format!("one of {count} Services is made, and told to all"), count)
    }

    fn endpoint(&self) -> anyhow::Result<Measurement> {
        let (services, _) = self.keys(resources::SERVICES, Some(SHOP), "")?;
        let newest = || anyhow::Ok(self.keys(resources::ENDPOINT_SLICES, Some(SHOP), CHANGING)?.1);
        let (key, _) = self.pod(SHOP, CHANGING)?;
        let mut watch = Stopwatch::start(&self.cluster)?;
        let mut times = Vec::new();
        for ready in ["False", "True"].into_iter().cycle().take(TIMES) {
            let (before, begun) = (newest()?, watch.elapsed());
            let patch = json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}});
            let step = Step::Patch { key: key.clone(), subresource: Some("status"), patch };
            self.cluster.call(vec![step], 1)?;
            self.cluster.until("all nodes have the slice that has changed", |sight| {
                newest().map(|newest| newest > before && sight.nodes.revision >= Some(newest))
            })?;
            times.push((watch.elapsed() - begun).as_secs_f64());
        }
        watch.figures.notes.push(format!("the first, after a quiet time, in {:.2} s", times[0]));
        self.note_bytes(&mut watch, TIMES)?;
        let title = format!("an endpoint of {services} Services changes, and is told to all");
        let figures = self.finish(watch, title, TIMES)?;
        Ok(Measurement { wall_seconds: figures.wall_seconds / TIMES as f64, ..figures })
    }

    fn overload(&self) -> anyhow::Result<Measurement> {
        let each = (PODS_EACH * self.cluster.size.nodes).min(30_000) / BURSTS;
        let names: Vec<String> = (0..BURSTS).map(|index| format!("burst-{index}")).collect();
        let mut watch = Stopwatch::probed(&self.cluster)?;
        self.cluster.call(names.iter().map(|name| plain(name, each)).collect(), 1)?;
        let (mut whole, mut behind) = ([None; BURSTS], Duration::ZERO);
        watch.await_pods(each * BURSTS, |sight, elapsed| {
            behind = behind.max(sight.most(|look| look.leadership.behind));
            let running = self.cluster.look(&names)?.nodes.running_of;
            for (whole, _) in whole.iter_mut().zip(running).filter(|(_, pods)| *pods >= each) {
                whole.get_or_insert(elapsed.as_secs_f64());
            }
            Ok(())
        })?;
        let [oldest, middle, newest] =
            [0, BURSTS / 2, BURSTS - 1].map(|at| whole[at].unwrap_or_default());
        watch.figures.notes.extend([
            format!("the oldest, the middle and the newest ran after {oldest:.1}, {middle:.1} and {newest:.1} s"),
            format!("users were told of up to {:.1} s behind", behind.as_secs_f64()),
        ]);
        let title = format!("overload: {BURSTS} Deployments of {each} pods at once");
        self.finish(watch, title, each * BURSTS)
    }

    fn rack(&mut self) -> anyhow::Result<Measurement> {
        let rack = (self.cluster.living / 10).clamp(1, 100);
        self.cluster.living -= rack;
        let dead = self.cluster.size.nodes - self.cluster.living;
        let mut watch = Stopwatch::probed(&self.cluster)?;
        let lost = self.cluster.silence()?.into_iter();
        let pods = lost.filter(|(of, _)| of != SPREAD && of != APART).map(|(_, pods)| pods).sum();
        ensure!(pods > 0, "no pod ran on the last {rack} nodes");
        let (mut first, mut all) = (None, None);
        let mut notice = |known: usize, elapsed: Duration| {
            first = first.or((known > dead - rack).then_some(elapsed));
            all = all.or((known >= dead).then_some(elapsed));
            all.is_some()
        };
        watch.await_pods(pods, |sight, elapsed| {
            notice(sight.most(|look| look.dead), elapsed);
            Ok(())
        })?;
        self.cluster.until("all nodes of the rack are taken for dead", |sight| {
            Ok(notice(sight.most(|look| look.dead), watch.elapsed()))
        })?;
        let [first, all] = [first, all].map(|at| at.unwrap_or_default().as_secs_f64());
        // Scheduling cannot start before the failure is detected.
        let rate = &mut watch.figures.bound_per_second;
        *rate = rate.map(|rate| pods as f64 / (pods as f64 / rate - first).max(0.01));
        watch.figures.notes.push(format!("noticed after {first:.1} to {all:.1} s"));
        self.finish(watch, format!("{rack} nodes with {pods} pods die"), pods)
    }

    /// Returns the number of objects with this name prefix and their latest revision.
    fn keys(
        &self,
        resource: GroupResource,
        namespace: Option<&str>,
        name: &str,
    ) -> anyhow::Result<(usize, u64)> {
        self.cluster.ask(&MemberCommand::Keys(ObjectKey::prefix(&resource, namespace) + name))
    }

    /// Returns the key and UID of a running pod of a Deployment.
    fn pod(&self, namespace: &str, deployment: &str) -> anyhow::Result<(ObjectKey, String)> {
        let prefix = ObjectKey::prefix(&resources::PODS, Some(namespace)) + deployment;
        let (name, uid): (String, String) = self.cluster.ask(&MemberCommand::Pod(prefix))?;
        Ok((ObjectKey::new(resources::PODS, namespace, name), uid))
    }

    fn note_bytes(&self, watch: &mut Stopwatch<'_>, times: usize) -> anyhow::Result<()> {
        let bytes = self.cluster.look(&[])?.nodes.bytes - watch.before.nodes.bytes;
        let each = bytes as f64 / (self.cluster.living * times) as f64 / 1000.0;
        watch.figures.notes.push(format!("{each:.1} kB to each node"));
        Ok(())
    }
}

fn plain(name: &str, pods: usize) -> Step {
    deploy(name, pods, &Value::Null)
}
