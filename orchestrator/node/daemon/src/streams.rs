//! Pod streams for the API server (the counterpart of the kubelet API): logs, exec, attach and port forwarding on any
//! node.
//!
//! A voter's API server calls [`Streams`], which uses the agent in this process ([`local`]) or the pod's node over
//! `podium-streams/1`. [`remote`] is the client, [`serve`] the server and [`wire`] the message format.

#[cfg(test)]
mod golden;
pub(crate) mod local;
pub(crate) mod proxy;
pub(crate) mod remote;
pub(crate) mod serve;
mod wire;
