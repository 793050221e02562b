//! Sessions of other machines: known by their keys, and given to the part that they are for, if they may have it.
//!
//! | protocol | who | as whom |
//! |---|---|---|
//! | `podium-beat/1` | every node | itself; only a voter is believed about others |
//! | `podium-node/1` | every node, of a voter | itself: `system:node:<name>` |
//! | `podium-trunk/1` | every node | both of these on one connection, and never as a voter |
//! | `podium-streams/1` | voters | the cluster: whoever may ask was asked by the voter's API |
//! | `podium-image/1` | every node | anybody: what it gives, every node could fetch by itself |
//! | `podium-record/1` | every node | itself: what it says is kept here |
//!
//! A node is who has the key in its Machine, which no node can change; a voter is who has a voter's key ([`Voters`]). A
//! session ends when that is no longer so.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::machines::MachineStreams;
use podium_api::streams::PodStreams;
use podium_membership::bootstrap::NodeSessions;
use podium_node_telemetry::crash_log::PeerLogs;
use podium_peer::{Protocol, Session};
use podium_upgrade::OsUpgrader;
use podium_uplink::heartbeat::{self, HeartbeatTable};
use podium_uplink::key_index::KeyIndex;
use podium_uplink::mux;
use podium_uplink::voters::Voters;
use podium_uplink::worker::{self, AuthenticatedNode, NodeService};

use crate::streams;

/// What a node serves to other nodes.
pub(crate) struct Sessions {
    /// Whose key is whose.
    pub(crate) names: KeyIndex,
    /// Whom to take for a voter.
    pub(crate) voters: Voters,
    /// For the calls of nodes without a replica; none on such a node.
    pub(crate) desk: Option<NodeService>,
    /// For their beats.
    pub(crate) board: Arc<HeartbeatTable>,
    /// The containers of this node.
    pub(crate) streams: Arc<dyn PodStreams>,
    /// The images of the operating system that this machine has.
    pub(crate) os: Arc<OsUpgrader>,
    /// This machine itself.
    pub(crate) machine: Arc<dyn MachineStreams>,
    /// What other machines say.
    pub(crate) copies: Arc<PeerLogs>,
}

/// What a session is let in for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SessionPurpose {
    /// Beats of the node of this name.
    Beats { node: String, votes: bool },
    /// What the node of this name asks of a voter.
    Calls { node: String },
    /// Both, of a worker.
    Trunk { node: String },
    /// Streams of pods and the machine here, for a voter.
    Streams,
    /// An image of the operating system.
    Image,
    /// What the node of this name says.
    Words { node: String },
}

/// Why a session is not let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum SessionRejection {
    #[error("it is no node of this cluster")]
    Stranger,
    #[error("it asks for the streams of pods here, and does not vote")]
    NoVoter,
    #[error("this protocol is not for nodes")]
    Another,
}

/// Decides what the machine with this key may speak.
fn purpose(
    protocol: Protocol,
    key: &[u8],
    names: &KeyIndex,
    voters: &Voters,
) -> Result<SessionPurpose, SessionRejection> {
    let node = || names.of(key).ok_or(SessionRejection::Stranger);
    match protocol {
        Protocol::Beat => Ok(SessionPurpose::Beats { node: node()?, votes: voters.has(key) }),
        Protocol::Node => Ok(SessionPurpose::Calls { node: node()? }),
        Protocol::Trunk => Ok(SessionPurpose::Trunk { node: node()? }),
        // It may come before this node knows the Machines.
        Protocol::Streams if voters.has(key) => Ok(SessionPurpose::Streams),
        Protocol::Streams => Err(SessionRejection::NoVoter),
        Protocol::Image => node().map(|_| SessionPurpose::Image),
        Protocol::Record => Ok(SessionPurpose::Words { node: node()? }),
        // The peers' own.
        Protocol::Meet | Protocol::Store | Protocol::Setup => Err(SessionRejection::Another),
    }
}

impl Sessions {
    fn purpose(&self, protocol: Protocol, key: &[u8]) -> Result<SessionPurpose, SessionRejection> {
        purpose(protocol, key, &self.names, &self.voters)
    }

    async fn serve_for(&self, purpose: SessionPurpose, session: Session) -> Result<(), String> {
        match purpose {
            SessionPurpose::Beats { node, votes } => {
                let served = heartbeat::serve(session.stream, &node, votes, &self.board).await;
                served.map_err(|error| error.to_string())
            }
            SessionPurpose::Calls { node } => {
                let Some(desk) = &self.desk else { return Err("this node is no voter".to_owned()) };
                let address = Some(session.remote.ip().to_canonical());
                let visitor = AuthenticatedNode { node, key: session.key, address };
                let served = worker::serve(session.stream, desk, &visitor).await;
                served.map_err(|error| error.to_string())
            }
            SessionPurpose::Trunk { node } => self.carry(node, session).await,
            SessionPurpose::Streams => {
                let (streams, machine) = (&*self.streams, &*self.machine);
                streams::proxy::allow_backpressure(&session.stream);
                let served = streams::serve::serve(session.stream, streams, machine).await;
                served.map_err(|error| error.to_string())
            }
            SessionPurpose::Image => {
                self.os.give(session.stream).await.map_err(|error| error.to_string())
            }
            SessionPurpose::Words { node } => {
                let served = self.copies.serve(session.stream, &node).await;
                served.map_err(|error| error.to_string())
            }
        }
    }

    async fn carry(&self, node: String, session: Session) -> Result<(), String> {
        let address = Some(session.remote.ip().to_canonical());
        let visitor = AuthenticatedNode { node, key: session.key, address };
        let served = mux::serve(session.stream, &visitor, self.desk.as_ref(), &self.board).await;
        served.map_err(|error| error.to_string())
    }

    /// Returns when the machine may no longer have what it was let in for.
    async fn revoked(&self, protocol: Protocol, key: &[u8], given: &SessionPurpose) {
        let (mut names, mut voters) = (self.names.clone(), self.voters.subscribe());
        while self.purpose(protocol, key).as_ref() == Ok(given) {
            tokio::select! {
                true = names.revocation() => {}
                Ok(()) = voters.changed() => {}
                // Nothing changes any more: this node ends.
                else => return,
            }
        }
    }
}

impl NodeSessions for Sessions {
    fn knows(&self, key: &[u8]) -> bool {
        self.voters.has(key) || self.purpose(Protocol::Node, key).is_ok()
    }

    fn serve(&self, protocol: Protocol, session: Session) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (key, remote) = (session.key.clone(), session.remote);
            let fingerprint = session.fingerprint;
            let purpose = match self.purpose(protocol, &key) {
                Ok(purpose) => purpose,
                Err(reason) => {
                    return tracing::warn!(%remote, key = %fingerprint, "a machine is refused: {reason}");
                }
            };
            // A voter has thousands of trunks, and each takes only the memory that a trunk needs.
            let served: BoxFuture<'_, _> = match purpose.clone() {
                SessionPurpose::Trunk { node } => Box::pin(self.carry(node, session)),
                purpose => Box::pin(self.serve_for(purpose, session)),
            };
            let ended = tokio::select! {
                ended = served => ended,
                () = self.revoked(protocol, &key, &purpose) => Err("it may not speak any more".to_owned()),
            };
            if let Err(error) = ended {
                tracing::debug!(%remote, key = %fingerprint, ?protocol, %error, "a session of another node ended");
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_uplink::machine_directory::{Entry, MachineDirectory};

    /// n1 (key 1) votes; n4 (key 4) does not, and says that it does; n5 has no key yet.
    fn known() -> (MachineDirectory, Voters) {
        let entry = |key: &[u8], voter| Entry { key: key.to_vec(), voter, ..Entry::default() };
        let directory = MachineDirectory::from([
            ("n1".to_owned(), entry(&[1], true)),
            ("n4".to_owned(), entry(&[4], true)),
            ("n5".to_owned(), entry(&[], false)),
        ]);
        (directory, Voters::new([vec![1], vec![9]]))
    }

    fn asks(protocol: Protocol, key: &[u8]) -> Result<SessionPurpose, SessionRejection> {
        let (directory, voters) = known();
        purpose(protocol, key, &KeyIndex::follow(tokio::sync::watch::channel(directory).1), &voters)
    }

    #[tokio::test]
    async fn only_voters_get_the_streams_of_pods() {
        assert_eq!(asks(Protocol::Streams, &[1]), Ok(SessionPurpose::Streams));
        assert_eq!(
            asks(Protocol::Streams, &[9]),
            Ok(SessionPurpose::Streams),
            "its Machine comes later"
        );
        for key in [[4].as_slice(), &[7], &[]] {
            assert_eq!(asks(Protocol::Streams, key), Err(SessionRejection::NoVoter), "{key:?}");
        }
    }

    #[tokio::test]
    async fn a_node_speaks_for_itself() {
        let node = || "n4".to_owned();
        assert_eq!(asks(Protocol::Node, &[4]), Ok(SessionPurpose::Calls { node: node() }));
        let beats = SessionPurpose::Beats { node: node(), votes: false };
        assert_eq!(asks(Protocol::Beat, &[4]), Ok(beats));
        let beats = SessionPurpose::Beats { node: "n1".to_owned(), votes: true };
        assert_eq!(asks(Protocol::Beat, &[1]), Ok(beats));
        assert_eq!(asks(Protocol::Trunk, &[4]), Ok(SessionPurpose::Trunk { node: node() }));
        assert_eq!(asks(Protocol::Image, &[4]), Ok(SessionPurpose::Image));
        assert_eq!(asks(Protocol::Record, &[4]), Ok(SessionPurpose::Words { node: node() }));
    }

    #[tokio::test]
    async fn who_is_no_machine_of_the_cluster_speaks_for_nobody() {
        for protocol in
            [Protocol::Node, Protocol::Beat, Protocol::Trunk, Protocol::Image, Protocol::Record]
        {
            for key in [[7].as_slice(), &[]] {
                assert_eq!(asks(protocol, key), Err(SessionRejection::Stranger), "{key:?}");
            }
        }
        for protocol in [Protocol::Meet, Protocol::Store] {
            assert_eq!(asks(protocol, &[1]), Err(SessionRejection::Another));
        }
    }
}
