//! Authorization and dispatch of incoming peer sessions. Peers are identified by their keys.
//!
//! - `podium-beat/1`: any node, as itself. Only voters are trusted to report on other nodes.
//! - `podium-node/1`: any node to a voter, as `system:node:<name>`.
//! - `podium-trunk/1`: any node. Carries both of the above on one connection, never with voter privileges.
//! - `podium-streams/1`: voters only, on behalf of the cluster. The voter's API server has authorized the user.
//! - `podium-image/1`: any node. It serves only content that every node could fetch itself.
//! - `podium-record/1`: any node, as itself, to replicate its log here.
//!
//! A node is identified by the key in its Machine, which nodes cannot change, and a voter by a key in [`Voters`]. A
//! session closes when its key loses that status.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::client::JoinRequest;
use podium_api::machines::MachineStreams;
use podium_api::streams::PodStreams;
use podium_membership::bootstrap::NodeSessions;
use podium_membership::join_server;
use podium_node_telemetry::crash_log::PeerLogs;
use podium_peer::{Protocol, Session};
use podium_upgrade::OsUpgrader;
use podium_uplink::heartbeat::{self, HeartbeatTable};
use podium_uplink::key_index::KeyIndex;
use podium_uplink::mux;
use podium_uplink::voters::Voters;
use podium_uplink::worker::{self, AuthenticatedNode, NodeService};

use crate::streams;

/// The services that a node offers to its peers.
pub(crate) struct Sessions {
    /// Maps keys to node names.
    pub(crate) names: KeyIndex,
    /// The keys of the voters.
    pub(crate) voters: Voters,
    /// Serves workers' API calls. `None` on a worker.
    pub(crate) node_service: Option<NodeService>,
    /// Receives heartbeats.
    pub(crate) heartbeats: Arc<HeartbeatTable>,
    /// Serves logs, exec and port forwarding for this node's containers.
    pub(crate) streams: Arc<dyn PodStreams>,
    /// Serves this machine's OS images.
    pub(crate) os: Arc<OsUpgrader>,
    /// The local machine API.
    pub(crate) machine: Arc<dyn MachineStreams>,
    /// Stores peers' replicated logs.
    pub(crate) peer_logs: Arc<PeerLogs>,
    /// Whether a cloud-controller-manager initializes the Nodes.
    pub(crate) in_cloud: bool,
}

/// The service for which a session is authorized.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SessionPurpose {
    /// Heartbeats from the named node.
    Heartbeats { node: String, votes: bool },
    /// API calls from the named node.
    Calls { node: String },
    /// Multiplexed heartbeats and API calls from a worker.
    Mux { node: String },
    /// A voter's access to the streams of this node's pods and to its machine API.
    Streams,
    /// The download of an OS image.
    Image,
    /// Log replication from the named node.
    CrashLog { node: String },
}

/// The reason for rejecting a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum SessionRejection {
    #[error("the peer is not a node of this cluster")]
    UnknownNode,
    #[error("only voters may request pod streams")]
    NotVoter,
    #[error("the protocol is not served to nodes")]
    UnsupportedProtocol,
}

/// Authorizes the machine with this key for a protocol.
fn authorize(
    protocol: Protocol,
    key: &[u8],
    names: &KeyIndex,
    voters: &Voters,
) -> Result<SessionPurpose, SessionRejection> {
    let node = || names.machine_name(key).ok_or(SessionRejection::UnknownNode);
    match protocol {
        Protocol::Beat => Ok(SessionPurpose::Heartbeats { node: node()?, votes: voters.has(key) }),
        Protocol::Node => Ok(SessionPurpose::Calls { node: node()? }),
        Protocol::Mux => Ok(SessionPurpose::Mux { node: node()? }),
        // A voter may connect before this node has synced the Machines.
        Protocol::Streams if voters.trusts(key) => Ok(SessionPurpose::Streams),
        Protocol::Streams => Err(SessionRejection::NotVoter),
        Protocol::Image => node().map(|_| SessionPurpose::Image),
        Protocol::Record => Ok(SessionPurpose::CrashLog { node: node()? }),
        // The peer layer handles these protocols.
        Protocol::Meet | Protocol::Store | Protocol::Setup => {
            Err(SessionRejection::UnsupportedProtocol)
        }
    }
}

impl Sessions {
    fn authorize(
        &self,
        protocol: Protocol,
        key: &[u8],
    ) -> Result<SessionPurpose, SessionRejection> {
        authorize(protocol, key, &self.names, &self.voters)
    }

    /// Serves an authorized session until it ends.
    async fn serve_for(&self, purpose: SessionPurpose, session: Session) -> anyhow::Result<()> {
        match purpose {
            SessionPurpose::Heartbeats { node, votes } => {
                heartbeat::serve(session.stream, &node, votes, &self.heartbeats).await?;
            }
            SessionPurpose::Calls { node } => {
                let Some(node_service) = &self.node_service else {
                    anyhow::bail!("this node is not a voter");
                };
                let address = Some(session.remote.ip().to_canonical());
                let caller = AuthenticatedNode { node, key: session.key, address };
                worker::serve(session.stream, node_service, &caller).await?;
            }
            SessionPurpose::Mux { node } => self.serve_mux(node, session).await?,
            SessionPurpose::Streams => {
                streams::proxy::allow_backpressure(&session.stream);
                streams::serve::serve(session.stream, &*self.streams, &*self.machine).await?;
            }
            SessionPurpose::Image => self.os.serve_peer(session.stream).await?,
            SessionPurpose::CrashLog { node } => {
                self.peer_logs.serve(session.stream, &node).await?;
            }
        }
        Ok(())
    }

    /// Serves a worker's multiplexed connection. A voter also registers the worker again, in case its Node was deleted.
    async fn serve_mux(&self, node: String, session: Session) -> anyhow::Result<()> {
        if let Some(service) = &self.node_service {
            let worker = JoinRequest {
                name: node.clone(),
                key: session.key.clone(),
                voter: false,
                may_vote: false,
                in_cloud: self.in_cloud,
            };
            podium_tasks::ThreadPool::General
                .spawn(join_server::register_again(service.pipeline.clone(), worker));
        }
        let address = Some(session.remote.ip().to_canonical());
        let caller = AuthenticatedNode { node, key: session.key, address };
        Ok(mux::serve(session.stream, &caller, self.node_service.as_ref(), &self.heartbeats)
            .await?)
    }

    /// Resolves when the machine loses its authorization for the session.
    async fn revoked(&self, protocol: Protocol, key: &[u8], granted: &SessionPurpose) {
        let (mut names, mut voters) = (self.names.clone(), self.voters.subscribe());
        let mut learners = self.voters.subscribe_to_learners();
        while self.authorize(protocol, key).as_ref() == Ok(granted) {
            tokio::select! {
                true = names.revocation() => {}
                Ok(()) = voters.changed() => {}
                Ok(()) = learners.changed() => {}
                // All senders were dropped, so this node is shutting down.
                else => return,
            }
        }
    }
}

impl NodeSessions for Sessions {
    fn knows(&self, key: &[u8]) -> bool {
        self.voters.trusts(key) || self.authorize(Protocol::Node, key).is_ok()
    }

    fn serve(&self, protocol: Protocol, session: Session) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let key = session.key.clone();
            let remote = session.remote;
            let fingerprint = session.fingerprint;
            let purpose = match self.authorize(protocol, &key) {
                Ok(purpose) => purpose,
                Err(reason) => {
                    return tracing::warn!(%remote, key = %fingerprint, "rejected a peer session: {reason}");
                }
            };
            // Box separately to keep the future small: a voter has thousands of multiplexed connections.
            let served: BoxFuture<'_, _> = match purpose.clone() {
                SessionPurpose::Mux { node } => Box::pin(self.serve_mux(node, session)),
                purpose => Box::pin(self.serve_for(purpose, session)),
            };
            let ended = tokio::select! {
                ended = served => ended,
                () = self.revoked(protocol, &key, &purpose) => Err(anyhow::anyhow!("the peer's authorization was revoked")),
            };
            if let Err(error) = ended {
                tracing::debug!(%remote, key = %fingerprint, ?protocol, %error, "peer session failed");
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_uplink::machine_directory::{Entry, MachineDirectory};

    /// Builds a machine directory in which n1 (key 1) is a voter, n4 (key 4) falsely claims to be one, and n5 has no
    /// key yet.
    fn known() -> (MachineDirectory, Voters) {
        let entry = |key: &[u8], voter| Entry { key: key.to_vec(), voter, ..Entry::default() };
        let directory = MachineDirectory::from([
            ("n1".to_owned(), entry(&[1], true)),
            ("n4".to_owned(), entry(&[4], true)),
            ("n5".to_owned(), entry(&[], false)),
        ]);
        (directory, Voters::new([vec![1], vec![9]]))
    }

    fn authorize(protocol: Protocol, key: &[u8]) -> Result<SessionPurpose, SessionRejection> {
        let (directory, voters) = known();
        super::authorize(
            protocol,
            key,
            &KeyIndex::follow(tokio::sync::watch::channel(directory).1),
            &voters,
        )
    }

    #[tokio::test]
    async fn only_voters_may_open_pod_streams() {
        assert_eq!(authorize(Protocol::Streams, &[1]), Ok(SessionPurpose::Streams));
        assert_eq!(
            authorize(Protocol::Streams, &[9]),
            Ok(SessionPurpose::Streams),
            "its Machine comes later"
        );
        for key in [[4].as_slice(), &[7], &[]] {
            assert_eq!(
                authorize(Protocol::Streams, key),
                Err(SessionRejection::NotVoter),
                "{key:?}"
            );
        }
    }

    #[tokio::test]
    async fn node_session_is_bound_to_its_own_identity() {
        let node = || "n4".to_owned();
        assert_eq!(authorize(Protocol::Node, &[4]), Ok(SessionPurpose::Calls { node: node() }));
        let beats = SessionPurpose::Heartbeats { node: node(), votes: false };
        assert_eq!(authorize(Protocol::Beat, &[4]), Ok(beats));
        let beats = SessionPurpose::Heartbeats { node: "n1".to_owned(), votes: true };
        assert_eq!(authorize(Protocol::Beat, &[1]), Ok(beats));
        assert_eq!(authorize(Protocol::Mux, &[4]), Ok(SessionPurpose::Mux { node: node() }));
        assert_eq!(authorize(Protocol::Image, &[4]), Ok(SessionPurpose::Image));
        assert_eq!(
            authorize(Protocol::Record, &[4]),
            Ok(SessionPurpose::CrashLog { node: node() })
        );
    }

    #[tokio::test]
    async fn unknown_key_is_rejected_for_all_node_protocols() {
        for protocol in
            [Protocol::Node, Protocol::Beat, Protocol::Mux, Protocol::Image, Protocol::Record]
        {
            for key in [[7].as_slice(), &[]] {
                assert_eq!(authorize(protocol, key), Err(SessionRejection::UnknownNode), "{key:?}");
            }
        }
        for protocol in [Protocol::Meet, Protocol::Store] {
            assert_eq!(authorize(protocol, &[1]), Err(SessionRejection::UnsupportedProtocol));
        }
    }
}
