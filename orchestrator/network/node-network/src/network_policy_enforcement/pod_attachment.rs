//! Delays the completion of a pod's network setup until NetworkPolicy is enforced for the pod, so that no container
//! starts unprotected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use podium_agent::{BoxFuture, NetworkError, PodNetwork, PodRef};
use podium_dataplane::link_name;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use tokio::sync::watch;

use super::{AttachedPod, BlockReason, EnforcementState, Links, PolicyContext};

/// Timeout for putting a new pod's firewall rules in place. That takes milliseconds or, without a Raft leader, as long
/// as a store read takes to fail. On timeout, the attachment fails with the reason and is retried.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A pod network whose attachments wait for NetworkPolicy enforcement.
pub struct PolicyPodNetwork<N> {
    network: N,
    links: watch::Sender<Links>,
    state: watch::Receiver<EnforcementState>,
}

impl<N> PolicyPodNetwork<N> {
    /// Starts enforcement. `attached` holds the addresses of the pods already in the kernel, by interface name.
    pub fn start(
        network: N,
        attached: BTreeMap<String, Vec<IpAddr>>,
        context: PolicyContext,
    ) -> Self {
        let pods = attached
            .into_iter()
            .map(|(link, addresses)| (link, AttachedPod { key: None, addresses }));
        let (links, links_receiver) = watch::channel(pods.collect::<Links>());
        let (state_sender, state) = watch::channel(EnforcementState::new());
        podium_tasks::spawn(super::run(context, links_receiver, state_sender));
        Self { network, links, state }
    }

    /// Registers a pod's interface with the firewall, and waits until its policies are enforced. Fails after
    /// [`ADMIT_TIMEOUT`], with the reason why the pod is blocked.
    async fn admit(&self, pod: &PodRef, addresses: &[IpAddr]) -> Result<(), NetworkError> {
        let link = link_name(&pod.uid);
        let key = Some(ObjectKey::new(resources::PODS, &pod.namespace, &pod.name).storage_key());
        self.links.send_modify(|links| {
            links.insert(link.clone(), AttachedPod { key, addresses: addresses.to_vec() });
        });
        let mut state = self.state.clone();
        let admitted = state.wait_for(|state| is_admitted(state, &link, addresses));
        if tokio::time::timeout(ADMIT_TIMEOUT, admitted).await.is_ok_and(|result| result.is_ok()) {
            return Ok(());
        }
        let reason = self.state.borrow().get(&link).cloned().and_then(Result::err);
        let reason = reason.unwrap_or(BlockReason::NotSynced);
        Err(NetworkError(format!("the node firewall is blocking the pod: {reason}")))
    }
}

fn is_admitted(state: &EnforcementState, link: &str, addresses: &[IpAddr]) -> bool {
    let Some(Ok(admitted)) = state.get(link) else { return false };
    addresses.iter().all(|address| admitted.contains(address))
}

impl<N: PodNetwork> PodNetwork for PolicyPodNetwork<N> {
    fn attach<'a>(
        &'a self,
        pod: &'a PodRef,
        namespace: &'a Path,
    ) -> BoxFuture<'a, Result<Vec<IpAddr>, NetworkError>> {
        Box::pin(async move {
            let addresses = self.network.attach(pod, namespace).await?;
            self.admit(pod, &addresses).await?;
            Ok(addresses)
        })
    }

    fn detach<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), NetworkError>> {
        // Remove the pod before its addresses can be reused.
        self.links.send_if_modified(|links| links.remove(&link_name(&pod.uid)).is_some());
        self.network.detach(pod)
    }

    fn reconcile<'a>(&'a self, pods: &'a [PodRef]) -> BoxFuture<'a, Result<(), NetworkError>> {
        let names: BTreeSet<String> = pods.iter().map(|pod| link_name(&pod.uid)).collect();
        self.links.send_modify(|links| links.retain(|link, _| names.contains(link)));
        self.network.reconcile(pods)
    }

    fn withdrawn<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, ()> {
        self.network.withdrawn(pod)
    }
}
