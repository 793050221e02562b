//! Traits for the node agent's dependencies. The node binary implements them, and tests use fakes.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use podium_pod_lifecycle::LifecycleEvent;
use podium_types::ObjectKey;
use podium_types::config_reference::{ConfigKind, ConfigObject, ConfigReference};
use podium_types::k8s::api::certificates::v1::ClusterTrustBundle;
use podium_types::k8s::api::core::v1::{
    ConfigMap, Pod, PodCertificateProjection, PodStatus, Secret,
};
use thiserror::Error;

/// A boxed future, for the methods of trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The identity of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodRef {
    /// `metadata.namespace`.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// `metadata.uid`, which distinguishes pods with the same name.
    pub uid: String,
}

impl PodRef {
    #[must_use]
    pub fn from_pod(pod: &Pod) -> Self {
        let metadata = &pod.metadata;
        Self {
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
        }
    }
}

impl fmt::Display for PodRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}({})", self.name, self.namespace, self.uid)
    }
}

/// An object change for the agent, delivered in API order.
#[derive(Debug, Clone)]
pub enum Change {
    /// The full list of pods bound to this node. Sent first, and again after every watch restart. Unlisted pods no
    /// longer exist in the API.
    AllPods(Vec<Arc<Pod>>),
    /// A pod on this node was created or updated.
    Pod(Arc<Pod>),
    /// No pod with this name is bound to this node. It may never have existed.
    PodRemoved { namespace: String, name: String },
    /// A ConfigMap was created, updated or deleted.
    ConfigMap { namespace: String, name: String },
    /// A Secret was created, updated or deleted.
    Secret { namespace: String, name: String },
    /// ClusterTrustBundles were created, updated or deleted.
    TrustBundles,
    /// A PVC, PV, VolumeAttachment, CSIDriver or this node's Node was created, updated or deleted.
    Storage(ObjectKey),
}

/// The Service data exposed in container environment variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceAddress {
    pub name: String,
    /// The cluster IP. Services without one are omitted.
    pub cluster_ip: String,
    /// The ports as name (may be empty), protocol (such as `TCP`) and number.
    pub ports: Vec<(String, String, u16)>,
}

/// Reads the objects that pods reference from the node's cache. Reads must not block for long.
pub trait ObjectReader: Send + Sync + 'static {
    fn config_map(&self, namespace: &str, name: &str) -> Option<Arc<ConfigMap>>;
    fn secret(&self, namespace: &str, name: &str) -> Option<Arc<Secret>>;
    /// Returns the ConfigMap or Secret that a reference names.
    fn find_config(&self, namespace: &str, reference: ConfigReference<'_>) -> Option<ConfigObject> {
        match reference.kind {
            ConfigKind::ConfigMap => {
                self.config_map(namespace, reference.name).map(ConfigObject::ConfigMap)
            }
            ConfigKind::Secret => self.secret(namespace, reference.name).map(ConfigObject::Secret),
        }
    }
    /// The ClusterTrustBundles whose names start with `prefix`.
    fn trust_bundles(&self, prefix: &str) -> Vec<ClusterTrustBundle>;
    /// Returns the Services of a namespace that have a cluster IP, plus `default/kubernetes`.
    fn services(&self, namespace: &str) -> Vec<ServiceAddress>;
    /// Returns the handler of a RuntimeClass, if the class exists.
    fn runtime_handler(&self, _class: &str) -> Option<String> {
        None
    }
}

/// A failed pod status write.
#[derive(Debug, Error)]
pub enum SinkError {
    /// The pod no longer exists, so the status is obsolete.
    #[error("the pod no longer exists")]
    Gone,
    /// A transient failure that should be retried.
    #[error("the API server is unreachable: {0}")]
    Unavailable(String),
    /// The API server rejected the write. Retrying will not help.
    #[error("the API server rejected the status update: {0}")]
    Refused(String),
}

/// Writer for pod statuses.
pub trait StatusSink: Send + Sync + 'static {
    /// Writes the node-owned part of a pod's status. The implementation merges it into the current status with
    /// [`podium_pod_lifecycle::merge_status`] and writes `/status` if anything changed.
    fn write<'a>(
        &'a self,
        pod: &'a PodRef,
        status: &'a PodStatus,
    ) -> BoxFuture<'a, Result<(), SinkError>>;

    /// Deletes the Pod with a grace period of 0 and a UID precondition.
    fn delete<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), SinkError>>;
}

/// Event recorder. Must not block, and may drop Events under overload.
pub trait EventSink: Send + Sync + 'static {
    /// Records an Event for a pod.
    fn record(&self, pod: &PodRef, occurrence: &LifecycleEvent);
}

/// A failure to attach a pod to the network or to detach it.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct NetworkError(pub String);

/// The agent's interface to the pod network (the counterpart of CNI). All methods are idempotent.
pub trait PodNetwork: Send + Sync + 'static {
    /// Attaches a network namespace (`/proc/<pid>/ns/net`) to the pod network and returns the pod IPs, reusing any that
    /// the pod had. A repeated call for the same namespace only returns the IPs.
    fn attach<'a>(
        &'a self,
        pod: &'a PodRef,
        namespace: &'a Path,
    ) -> BoxFuture<'a, Result<Vec<IpAddr>, NetworkError>>;

    /// Detaches the pod and releases its IPs. Does nothing if the pod is not attached.
    fn detach<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), NetworkError>>;

    /// Detaches every pod that is not in `pods`. Called once, when the agent starts.
    fn reconcile<'a>(&'a self, pods: &'a [PodRef]) -> BoxFuture<'a, Result<(), NetworkError>>;

    /// Resolves once no node sends new Service connections to the terminating pod.
    fn withdrawn<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, ()>;
}

/// Metadata of an image that is present on the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PulledImage {
    /// The full reference: `docker.io/library/busybox:latest`.
    pub reference: String,
    /// The digest by which the image was pulled: `sha256:…`.
    pub digest: String,
    /// `Entrypoint` of the image's configuration.
    pub entrypoint: Vec<String>,
    /// `Cmd` of the image's configuration.
    pub cmd: Vec<String>,
    /// `Env` of the image's configuration, as `NAME=value`.
    pub env: Vec<String>,
    /// `User` of the image's configuration.
    pub user: String,
    /// `WorkingDir` of the image's configuration.
    pub working_dir: String,
    /// `StopSignal` of the image's configuration.
    pub stop_signal: Option<String>,
    /// Paths that the image declares as volumes.
    pub volumes: Vec<String>,
    /// `Healthcheck` of the image's configuration.
    pub health_check: Option<crate::ImageHealthCheck>,
    /// The directories of the unpacked layers, topmost first.
    pub layers: Vec<PathBuf>,
    /// The image's compressed size, as the registry reports it.
    pub size_bytes: u64,
}

/// A failed image lookup or pull.
#[derive(Debug, Error)]
pub enum ImageError {
    /// The reference cannot be parsed.
    #[error("{0}")]
    InvalidReference(String),
    /// A registry, content or disk error.
    #[error("{0}")]
    Failed(String),
}

/// Container images of this node.
pub trait ImageStore: Send + Sync + 'static {
    /// Returns the image if it is completely present and a pod with these `credentials` (see [`ImageStore::pull`]) may
    /// use it.
    fn get<'a>(
        &'a self,
        reference: &'a str,
        credentials: &'a [String],
    ) -> BoxFuture<'a, Result<Option<PulledImage>, ImageError>>;

    /// Gets the image from its registry; `credentials` are the pod's `.dockerconfigjson` documents, to be tried in
    /// order.
    fn pull<'a>(
        &'a self,
        reference: &'a str,
        credentials: &'a [String],
    ) -> BoxFuture<'a, Result<PulledImage, ImageError>>;

    /// Returns the stop signal of a locally stored image. It is meant for containers that are already running, so it
    /// performs no access checks and reads no layers.
    fn stop_signal(&self, reference: &str) -> Option<String>;

    /// Lists all images for the Node status: references and digests, and size in bytes.
    fn list(&self) -> BoxFuture<'_, Vec<(Vec<String>, u64)>>;
}

/// Parameters of a ServiceAccount token request.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodTokenRequest {
    /// The pod's ServiceAccount.
    pub account: String,
    /// The token's audience. Empty means the API server.
    pub audience: String,
    /// The requested lifetime of the token, in seconds.
    pub seconds: i64,
}

/// A ServiceAccount token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodToken {
    /// The encoded bearer token.
    pub text: String,
    /// The token's remaining lifetime: how long from now it is valid or should be used.
    pub lifetime: Duration,
}

/// A failed token request.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct TokenError(pub String);

/// Source of ServiceAccount tokens for pods.
pub trait TokenSource: Send + Sync + 'static {
    /// Requests a token that is bound to a pod on this node.
    fn fetch<'a>(
        &'a self,
        pod: &'a PodRef,
        params: &'a PodTokenRequest,
    ) -> BoxFuture<'a, Result<PodToken, TokenError>>;

    /// Whether a token was invalidated early because its signing key was retired. Does not block.
    fn is_revoked(&self, _token: &str) -> bool {
        false
    }
}

/// Parameters of a PodCertificateRequest.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodCertificateParams {
    /// The pod's ServiceAccount.
    pub account: String,
    /// The signer, key type and other settings from the projected volume.
    pub source: PodCertificateProjection,
}

/// A PodCertificateRequest that was created in the API.
#[derive(Clone)]
pub struct SubmittedRequest {
    /// The request's name in the pod's namespace.
    pub name: String,
    /// The private key generated for the request, as PKCS#8 PEM.
    pub key: String,
}

/// The state of a PodCertificateRequest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SignerResponse {
    /// The signer has not responded yet.
    Pending,
    /// The signer issued a certificate.
    Issued {
        /// The certificate chain in PEM.
        chain: String,
        /// The time from the request's creation until renewal is due.
        refresh_after: Duration,
    },
    /// The request was denied or failed.
    Refused {
        /// The type of the request's condition: `Denied` or `Failed`.
        verdict: String,
        message: String,
    },
    /// The request has been removed.
    Gone,
}

/// A failure to create or read a PodCertificateRequest.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct CertificateError(pub String);

/// Source of pod certificates.
pub trait CertificateSource: Send + Sync + 'static {
    /// Generates a key and creates a PodCertificateRequest for it.
    fn request<'a>(
        &'a self,
        pod: &'a PodRef,
        params: &'a PodCertificateParams,
    ) -> BoxFuture<'a, Result<SubmittedRequest, CertificateError>>;

    /// Reads the current state of the named request.
    fn response<'a>(
        &'a self,
        pod: &'a PodRef,
        name: &'a str,
    ) -> BoxFuture<'a, Result<SignerResponse, CertificateError>>;
}

/// A failure to start a shim.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct LaunchError(pub String);

/// Starts shims.
pub trait ShimLauncher: Send + Sync + 'static {
    /// Starts the shim for the pod directory `dir`, and returns when its socket accepts connections.
    fn launch<'a>(&'a self, dir: &'a Path) -> BoxFuture<'a, Result<(), LaunchError>>;
}
