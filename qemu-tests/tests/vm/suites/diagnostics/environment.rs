//! Test environment of the diagnostics suite: three machines, the local registry and a password-protected registry.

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
/// Gateway port of the password-protected registry.
const PRIVATE_PORT: u16 = 5001;
/// `ada` with the password `sesame`.
const USERS: &str = "ada:$2b$04$abcdefghijklmnopqrstuuinwY/tkBVrn3xrxQI/TgnMHhkvl85RW\n";
const ANSWER: Duration = Duration::from_secs(30);

pub(crate) struct Fixture {
    pub(crate) rig: Rig,
    /// The machine that gets the fault: neither the leader nor n1, which serves the test's requests.
    pub(crate) victim: u16,
    /// The other follower.
    pub(crate) other: u16,
    session: Option<Session>,
    _private: Registry,
}

impl Fixture {
    /// Boots the cluster. With `real_timings`, it uses the default timings even under emulation.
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
            outside_ports: vec![OutsidePort { port: PRIVATE_PORT, target: private.address() }],
            edit_config: trust_the_registries,
            ..options
        };
        if real_timings {
            options.edit_config = |config| {
                trust_the_registries(config);
                config.timings = None;
            };
        }
        let mut rig = Rig::prepare(&options)?;
        rig.cluster.machines().iter_mut().for_each(|vm| vm.hardware.slot = true);
        rig.cluster.power_on()?;
        rig.wait_ready()?;
        rig.wait_for_answers(&ALL)?;
        Ok(Self { rig, victim: 2, other: 1, session: None, _private: private })
    }

    /// Selects a follower for the next fault, so that an election does not mask it.
    pub(crate) fn cast(&mut self) -> anyhow::Result<()> {
        let leader = self.rig.leader()?;
        self.victim = if leader == 2 { 1 } else { 2 };
        self.other = if leader == 0 { 1 } else { 0 };
        Ok(())
    }

    /// Substitutes machine names for `VICTIM` and `OTHER`.
    pub(crate) fn fill(&self, text: &str) -> String {
        text.replace("VICTIM", &machine_name(self.victim))
            .replace("OTHER", &machine_name(self.other))
    }

    pub(crate) fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        self.rig.cluster.inject(fault)
    }

    /// Runs kubectl with these space-separated arguments.
    pub(crate) fn kubectl(&self, line: &str) -> anyhow::Result<()> {
        self.rig.kubectl.run(&self.fill(line).split(' ').collect::<Vec<_>>()).map(drop)
    }

    pub(crate) fn create(&self, manifest: &str) -> anyhow::Result<()> {
        self.rig.kubectl.feed(&["create", "--validate=false", "-f", "-"], manifest).map(drop)
    }

    /// Sends a request to n1 over a keep-alive connection, because TLS handshakes are slow under emulation.
    pub(crate) fn ask(&mut self, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.rig.cluster.api_of(0)?.session_within(ANSWER)?,
        };
        let answer = session.request(method, path, body)?;
        self.session = Some(session);
        answer.json()
    }

    /// Creates the Deployment `web`, whose pods prefer the faulty machine.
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

    /// Starts the pod `helper` on the faulty machine and waits until it runs.
    pub(crate) fn run(&self, script: &str, change: fn(&mut Value)) -> anyhow::Result<()> {
        let mut spec = self.pod_spec(script);
        change(&mut spec);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "helper"}, "spec": spec});
        self.create(&pod.to_string())?;
        self.kubectl(&format!("wait --for=condition=Ready pod/helper {POD_LIMIT}"))
    }

    /// Runs a script in the pod `helper`.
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

    /// Deletes a case's pods and their controllers.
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
                        // The object may have been deleted with its owner. Leftovers are listed again.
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

/// Trusts the registries by address, because a mirror would fall back to an upstream that an offline cluster cannot reach.
fn trust_the_registries(config: &mut Document) {
    let mirror = config.registries.first().and_then(|registry| registry.mirrors.first());
    let authority = mirror.and_then(|mirror| mirror.ca.clone());
    config.machine.get_or_insert_default().certificates = authority;
}
