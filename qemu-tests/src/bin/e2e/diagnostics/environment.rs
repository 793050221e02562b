//! The cluster that faults are put into: three machines, and beside the rig's registry one that wants a password.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_client::https::Session;
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::Registry;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank};
use podium_switch::OutsidePort;
use serde_json::{Value, json};

pub(crate) const ALL: [u16; 3] = [0, 1, 2];
/// Of the registry that wants a password, at the gateway.
const PRIVATE_PORT: u16 = 5001;
/// `ada` with the password `sesame`.
const USERS: &str = "ada:$2b$04$abcdefghijklmnopqrstuuinwY/tkBVrn3xrxQI/TgnMHhkvl85RW\n";
const ANSWER: Duration = Duration::from_secs(30);

/// See the module.
pub(crate) struct Fixture {
    pub(crate) rig: Rig,
    /// Whom it happens to: neither the leader nor n1, which is asked.
    pub(crate) victim: u16,
    /// The other one that does not lead.
    pub(crate) other: u16,
    session: Option<Session>,
    _private: Registry,
}

impl Fixture {
    /// `real_timings`: the machines are no more patient than real ones, however slow they are.
    pub(crate) fn boot(real_timings: bool) -> anyhow::Result<Self> {
        let options = blank("troubles")?;
        let layout = &options.layout;
        std::fs::create_dir_all(layout.cluster())?;
        let users = layout.cluster().join("registry-users");
        std::fs::write(&users, USERS)?;
        let private =
            Registry::start_private(&layout.cache(), &layout.registry(), GATEWAY, &users)?;
        let mut options = ClusterOptions {
            machines: 3,
            outside: vec![OutsidePort { port: PRIVATE_PORT, target: private.address() }],
            adjust: trust_the_registries,
            ..options
        };
        if real_timings {
            options.adjust = |config| {
                trust_the_registries(config);
                config.timings = None;
            };
        }
        let mut rig = Rig::prepare(&options)?;
        rig.cluster.machines().iter_mut().for_each(|vm| vm.board.slot = true);
        rig.cluster.power_on()?;
        rig.wait_ready()?;
        rig.wait_for_answers(&ALL)?;
        Ok(Self { rig, victim: 2, other: 1, session: None, _private: private })
    }

    /// Chooses whom the next fault happens to, so that it is not hidden by an election.
    pub(crate) fn cast(&mut self) -> anyhow::Result<()> {
        let leader = self.rig.leader()?;
        self.victim = if leader == 2 { 1 } else { 2 };
        self.other = if leader == 0 { 1 } else { 0 };
        Ok(())
    }

    /// With the machines' names for `VICTIM` and `OTHER`.
    pub(crate) fn fill(&self, text: &str) -> String {
        text.replace("VICTIM", &machine_name(self.victim))
            .replace("OTHER", &machine_name(self.other))
    }

    pub(crate) fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        self.rig.cluster.inject(fault)
    }

    /// Runs kubectl with these words.
    pub(crate) fn kubectl(&self, line: &str) -> anyhow::Result<()> {
        self.rig.kubectl.run(&self.fill(line).split(' ').collect::<Vec<_>>()).map(drop)
    }

    pub(crate) fn create(&self, manifest: &str) -> anyhow::Result<()> {
        self.rig.kubectl.feed(&["create", "--validate=false", "-f", "-"], manifest).map(drop)
    }

    /// Asks n1, over a connection that is kept: a handshake costs an emulated machine more than the answer.
    pub(crate) fn ask(&mut self, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.rig.cluster.api_of(0)?.session_within(ANSWER)?,
        };
        let answer = session.request(method, path, body)?;
        self.session = Some(session);
        answer.json()
    }

    /// The Deployment `web`, whose pods are on the victim if they can.
    pub(crate) fn deploy(&self, replicas: u32, change: fn(&mut Value)) -> anyhow::Result<()> {
        let mut spec = self.pod_spec("exec sleep 1000000");
        change(&mut spec);
        let labels = json!({"app": "web"});
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {
                "replicas": replicas, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": spec},
            },
        });
        self.create(&deployment.to_string())
    }

    /// The pod `helper` on the victim; returns when it runs.
    pub(crate) fn run(&self, script: &str, change: fn(&mut Value)) -> anyhow::Result<()> {
        let mut spec = self.pod_spec(script);
        change(&mut spec);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "helper"}, "spec": spec});
        self.create(&pod.to_string())?;
        self.kubectl(&format!("wait --for=condition=Ready pod/helper {POD_LIMIT}"))
    }

    /// Runs a script in that pod.
    pub(crate) fn exec(&self, script: &str) -> anyhow::Result<()> {
        self.rig.kubectl.run(&["exec", "helper", "--", "sh", "-c", script]).map(drop)
    }

    fn pod_spec(&self, script: &str) -> Value {
        json!({
            "nodeSelector": {"kubernetes.io/hostname": machine_name(self.victim)},
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent",
                "command": ["sh", "-c", format!("trap exit TERM; ({script}) & wait")],
            }],
        })
    }

    /// Applies the cluster's config to the victim, with this line more under `machine:`.
    pub(crate) fn configure(&self, line: &str) -> anyhow::Result<String> {
        let layout = self.rig.cluster.layout();
        let config = std::fs::read_to_string(layout.machine_config())?;
        let (before, after) = config.split_once("\nmachine:\n").context("no `machine:`")?;
        let file = layout.cluster().join("changed.yaml");
        std::fs::write(&file, format!("{before}\nmachine:\n{line}{after}"))?;
        let (name, file) = (machine_name(self.victim), file.display().to_string());
        self.rig.podium(&["machine", "apply", &name, "--file", &file])
    }

    /// Takes away the pods of a case, and what makes them.
    pub(crate) fn sweep(&mut self) -> anyhow::Result<()> {
        let deployments = "/apis/apps/v1/namespaces/default/deployments";
        let pods = "/api/v1/namespaces/default/pods";
        let others = [deployments, "/apis/apps/v1/namespaces/default/replicasets", pods];
        let began = std::time::Instant::now();
        loop {
            let mut left = 0;
            for path in others {
                let list = self.ask("GET", path, &Value::Null)?;
                for item in list["items"].as_array().into_iter().flatten() {
                    left += 1;
                    if item["metadata"]["deletionTimestamp"].is_null() {
                        let name = item["metadata"]["name"].as_str().unwrap_or_default();
                        // It may have gone with its owner; what stays is found again.
                        let _ = self.ask("DELETE", &format!("{path}/{name}"), &Value::Null);
                    }
                }
            }
            if left == 0 {
                return Ok(());
            }
            ensure!(began.elapsed() < 4 * ANSWER, "{left} objects do not go");
            std::thread::park_timeout(Duration::from_millis(300));
        }
    }
}

/// So that images can be named by the registries' own addresses: behind a mirror, the rig has no internet to ask.
fn trust_the_registries(config: &mut Document) {
    let mirror = config.registries.first().and_then(|registry| registry.mirrors.first());
    let authority = mirror.and_then(|mirror| mirror.ca.clone());
    config.machine.get_or_insert_default().certificates = authority;
}
