//! Test fixture with fakes for the agent's dependencies: API, images, network and objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use podium_agent::{
    Agent, AgentConfig, AgentEnv, BoxFuture, BuiltInDrivers, CertificateError, CertificateSource,
    Change, DeviceResource, EventSink, ImageError, ImageStore, NetworkError, ObjectReader,
    PodCertificateParams, PodNetwork, PodRef, PodToken, PodTokenRequest, PulledImage,
    ServiceAddress, SignerResponse, SinkError, StatusSink, SubmittedRequest, TokenError,
    TokenSource,
};
use podium_pod_lifecycle::{LifecycleEvent, merge_status};
use podium_types::k8s::api::certificates::v1::ClusterTrustBundle;
use podium_types::k8s::api::core::v1::{ConfigMap, ContainerStatus, Pod, PodStatus, Secret};
use serde_json::{Value, json};

use super::fake_shims::FakeShims;
use super::storage::Storage;

/// State of the fake API and node services.
#[derive(Default)]
pub(crate) struct FakeState {
    pub(crate) pods: BTreeMap<String, Pod>,
    pub(crate) events: Vec<String>,
    pub(crate) deleted: BTreeSet<String>,
    pub(crate) attached: BTreeSet<String>,
    pub(crate) config_maps: BTreeMap<String, Value>,
    /// The contents of the ClusterTrustBundle `roots`.
    pub(crate) roots: Option<String>,
    pub(crate) images: BTreeSet<String>,
    pub(crate) pull_error: Option<String>,
    pub(crate) api_is_down: bool,
    pub(crate) tokens: usize,
    pub(crate) token_life: Option<Duration>,
    pub(crate) requests: usize,
    /// The signer's response, which only the next poll of a certificate request receives.
    pub(crate) answer: Option<SignerResponse>,
    pub(crate) writes: usize,
    pub(crate) drivers: BuiltInDrivers,
    pub(crate) device_resources: Vec<DeviceResource>,
}

/// Unmounts the volumes of the pods that a test has left. A clone does nothing, because an agent may keep it for good.
struct Unmounter(Option<PathBuf>);

impl Clone for Unmounter {
    fn clone(&self) -> Self {
        Self(None)
    }
}

impl Drop for Unmounter {
    fn drop(&mut self) {
        let Some(directory) = &self.0 else { return };
        let table = std::fs::read_to_string("/proc/thread-self/mountinfo").expect("the table");
        let mount_points = table.lines().rev().filter_map(|line| line.split(' ').nth(4));
        for path in mount_points.filter(|path| Path::new(path).starts_with(directory)) {
            let _is_gone = rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH);
        }
    }
}

/// A test node with its directories, shims and fakes. It outlives individual agents.
#[derive(Clone)]
pub(crate) struct Machine {
    _unmounter: Unmounter,
    dir: Arc<tempfile::TempDir>,
    pub(crate) shims: FakeShims,
    pub(crate) storage: Storage,
    known: Arc<Mutex<FakeState>>,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let groups = dir.path().join("cgroup");
        std::fs::create_dir(&groups).expect("a folder");
        std::fs::write(groups.join("cgroup.controllers"), "cpu memory pids io\n").expect("a file");
        let (shims, storage, known) = Default::default();
        let unmounter = Unmounter(Some(dir.path().join("kubelet")));
        Self { _unmounter: unmounter, dir: Arc::new(dir), shims, storage, known }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn shim_dir(&self, uid: &str) -> PathBuf {
        self.path("run").join(uid)
    }

    pub(crate) fn known<T>(&self, use_it: impl FnOnce(&mut FakeState) -> T) -> T {
        use_it(&mut self.known.lock().expect("a lock"))
    }

    /// Starts an agent on this node and sends it the pod list.
    pub(crate) async fn agent(&self) -> Agent {
        let agent = self.start_partitioned_agent().await;
        let pods = self.known(|known| known.pods.values().cloned().map(Arc::new).collect());
        agent.take(Change::AllPods(pods)).await;
        agent
    }

    /// Starts an agent that has not received the pod list.
    pub(crate) async fn start_partitioned_agent(&self) -> Agent {
        let host: IpAddr = "10.0.2.15".parse().expect("an address");
        let mut config = AgentConfig::production("n1".to_owned(), vec![host], Vec::new());
        config.run_dir = self.path("run");
        config.state_dir = self.path("state");
        config.kubelet_dir = self.path("kubelet");
        config.cdi_dirs = vec![self.path("cdi")];
        config.device_resources = self.known(|known| known.device_resources.clone());
        config.log_dir = self.path("logs");
        config.cgroup_root = self.path("cgroup");
        let around = Arc::new(self.clone());
        let env = AgentEnv {
            storage: Arc::new(self.storage.clone()),
            drivers: self.known(|known| known.drivers.clone()),
            objects: around.clone(),
            statuses: around.clone(),
            events: around.clone(),
            network: around.clone(),
            images: around.clone(),
            certificates: around.clone(),
            tokens: around,
            launcher: Arc::new(self.shims.clone()),
        };
        Agent::start(config, env).await.expect("an agent")
    }

    /// Creates a pod in the fake API.
    pub(crate) fn create(&self, uid: &str, spec: Value) -> Arc<Pod> {
        let metadata = json!({"name": uid, "namespace": "ns", "uid": uid});
        let pod: Pod =
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).expect("a pod");
        self.known(|known| known.pods.insert(uid.to_owned(), pod.clone()));
        Arc::new(pod)
    }

    /// Marks a pod for deletion.
    pub(crate) fn delete(&self, uid: &str) -> Arc<Pod> {
        self.known(|known| {
            let pod = known.pods.get_mut(uid).expect("the pod");
            pod.metadata.deletion_timestamp =
                serde_json::from_value(json!("2026-11-21T10:00:00Z")).expect("a time");
            pod.metadata.deletion_grace_period_seconds = Some(30);
            Arc::new(pod.clone())
        })
    }

    /// Waits until the fake API's state satisfies the condition.
    pub(crate) async fn wait(&self, what: &str, condition: impl Fn(&FakeState) -> bool) {
        let holds = async {
            while !self.known(|known| condition(known)) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if tokio::time::timeout(Duration::from_secs(30), holds).await.is_err() {
            let state = self.known(|known| format!("{:#?}\n{:#?}", known.events, known.pods));
            panic!("{what}: not in time\n{state}");
        }
    }

    /// Waits until a container is running with the given restart count.
    pub(crate) async fn wait_running(&self, uid: &str, container: &str, restarts: i32) {
        self.wait("running", |known| {
            known.container(uid, container).is_some_and(|status| {
                status.restart_count == restarts
                    && status.state.is_some_and(|state| state.running.is_some())
            })
        })
        .await;
    }
}

impl FakeState {
    pub(crate) fn status(&self, uid: &str) -> Option<&PodStatus> {
        self.pods.get(uid)?.status.as_ref()
    }

    pub(crate) fn phase(&self, uid: &str) -> &str {
        self.status(uid).and_then(|status| status.phase.as_deref()).unwrap_or("")
    }

    pub(crate) fn container(&self, uid: &str, name: &str) -> Option<ContainerStatus> {
        self.status(uid)?
            .container_statuses
            .as_ref()?
            .iter()
            .find(|known| known.name == name)
            .cloned()
    }

    pub(crate) fn waiting_reason(&self, uid: &str, name: &str) -> Option<String> {
        self.container(uid, name)?.state?.waiting?.reason
    }
}

impl ObjectReader for Machine {
    fn config_map(&self, _namespace: &str, name: &str) -> Option<Arc<ConfigMap>> {
        let data = self.known(|known| known.config_maps.get(name).cloned())?;
        Some(Arc::new(serde_json::from_value(json!({"data": data})).expect("a ConfigMap")))
    }

    fn secret(&self, _namespace: &str, name: &str) -> Option<Arc<Secret>> {
        let secret = (name == "key").then(|| json!({"data": {"password": "c2VjcmV0"}}))?;
        Some(Arc::new(serde_json::from_value(secret).expect("a Secret")))
    }

    fn trust_bundles(&self, _prefix: &str) -> Vec<ClusterTrustBundle> {
        let bundle = |text| json!({"metadata": {"name": "roots"}, "spec": {"trustBundle": text}});
        let roots = self.known(|known| known.roots.clone()).map(bundle);
        roots.into_iter().map(|it| serde_json::from_value(it).expect("a bundle")).collect()
    }

    fn services(&self, _namespace: &str) -> Vec<ServiceAddress> {
        Vec::new()
    }
}

impl StatusSink for Machine {
    fn write<'a>(
        &'a self,
        pod: &'a PodRef,
        status: &'a PodStatus,
    ) -> BoxFuture<'a, Result<(), SinkError>> {
        let result = self.known(|known| {
            if known.api_is_down {
                return Err(SinkError::Unavailable("no leader".to_owned()));
            }
            let found = known.pods.get_mut(&pod.uid).ok_or(SinkError::Gone)?;
            let merged = merge_status(&found.status.clone().unwrap_or_default(), status);
            found.status = Some(merged);
            known.writes += 1;
            Ok(())
        });
        Box::pin(std::future::ready(result))
    }

    fn delete<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), SinkError>> {
        let result = self.known(|known| {
            known.pods.remove(&pod.uid).ok_or(SinkError::Gone)?;
            known.deleted.insert(pod.uid.clone());
            Ok(())
        });
        Box::pin(std::future::ready(result))
    }
}

impl EventSink for Machine {
    fn record(&self, _pod: &PodRef, occurrence: &LifecycleEvent) {
        self.known(|known| {
            known.events.push(format!("{}: {}", occurrence.reason, occurrence.message));
        });
    }
}

impl PodNetwork for Machine {
    fn attach<'a>(
        &'a self,
        pod: &'a PodRef,
        _namespace: &'a Path,
    ) -> BoxFuture<'a, Result<Vec<IpAddr>, NetworkError>> {
        self.known(|known| known.attached.insert(pod.uid.clone()));
        Box::pin(std::future::ready(Ok(vec!["10.244.0.7".parse().expect("an address")])))
    }

    fn detach<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), NetworkError>> {
        self.known(|known| known.attached.remove(&pod.uid));
        Box::pin(std::future::ready(Ok(())))
    }

    fn reconcile<'a>(&'a self, pods: &'a [PodRef]) -> BoxFuture<'a, Result<(), NetworkError>> {
        let keep: BTreeSet<&str> = pods.iter().map(|pod| pod.uid.as_str()).collect();
        self.known(|known| known.attached.retain(|uid| keep.contains(uid.as_str())));
        Box::pin(std::future::ready(Ok(())))
    }

    fn withdrawn<'a>(&'a self, _pod: &'a PodRef) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }
}

impl TokenSource for Machine {
    fn fetch<'a>(
        &'a self,
        pod: &'a PodRef,
        wish: &'a PodTokenRequest,
    ) -> BoxFuture<'a, Result<PodToken, TokenError>> {
        let token = self.known(|known| {
            if known.api_is_down {
                return Err(TokenError("no leader".to_owned()));
            }
            known.tokens += 1;
            let text = format!("{} of {} for {}", known.tokens, wish.account, pod.uid);
            let life = known.token_life.unwrap_or(Duration::from_secs(3600));
            Ok(PodToken { text, lifetime: life })
        });
        Box::pin(std::future::ready(token))
    }
}

impl CertificateSource for Machine {
    fn request<'a>(
        &'a self,
        _pod: &'a PodRef,
        wish: &'a PodCertificateParams,
    ) -> BoxFuture<'a, Result<SubmittedRequest, CertificateError>> {
        let key = self.known(|known| {
            known.requests += 1;
            format!("{} {}\n", wish.source.key_type, known.requests)
        });
        Box::pin(std::future::ready(Ok(SubmittedRequest { name: "r".to_owned(), key })))
    }

    fn response<'a>(
        &'a self,
        _pod: &'a PodRef,
        _name: &'a str,
    ) -> BoxFuture<'a, Result<SignerResponse, CertificateError>> {
        let answer = self.known(|known| known.answer.take());
        Box::pin(std::future::ready(Ok(answer.unwrap_or(SignerResponse::Pending))))
    }
}

impl ImageStore for Machine {
    fn stop_signal(&self, reference: &str) -> Option<String> {
        self.known(|known| known.images.contains(reference)).then(|| image(reference))?.stop_signal
    }

    fn get<'a>(
        &'a self,
        reference: &'a str,
        _credentials: &'a [String],
    ) -> BoxFuture<'a, Result<Option<PulledImage>, ImageError>> {
        let found = self.known(|known| known.images.contains(reference)).then(|| image(reference));
        Box::pin(std::future::ready(Ok(found)))
    }

    fn pull<'a>(
        &'a self,
        reference: &'a str,
        _credentials: &'a [String],
    ) -> BoxFuture<'a, Result<PulledImage, ImageError>> {
        let result = self.known(|known| match &known.pull_error {
            Some(error) => Err(ImageError::Failed(error.clone())),
            None => {
                known.images.insert(reference.to_owned());
                Ok(image(reference))
            }
        });
        Box::pin(std::future::ready(result))
    }

    fn list(&self) -> BoxFuture<'_, Vec<(Vec<String>, u64)>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}

fn image(reference: &str) -> PulledImage {
    PulledImage {
        reference: format!("docker.io/library/{reference}"),
        digest: "sha256:00".to_owned(),
        entrypoint: vec!["/run".to_owned()],
        env: vec!["PATH=/bin".to_owned()],
        stop_signal: Some("SIGQUIT".to_owned()),
        layers: vec![PathBuf::from("/layers/1")],
        size_bytes: 1,
        ..PulledImage::default()
    }
}
