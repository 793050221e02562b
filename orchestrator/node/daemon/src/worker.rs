//! A node without a replica. What it and its voters say to each other is [`podium_uplink::worker`]'s; here is its [`door`] to the API.

pub(crate) mod door;

pub(crate) use podium_uplink::worker::{
    AnyVoter, Dial, NO_VOTER, NoCertificate, NodeService, Remote, Session, Visitor, certify,
    follow, members, serve,
};

use crate::authority::Authority;

impl podium_uplink::worker::NodeCertifier for Authority {
    fn certify_node(&self, node: &str, key: &[u8], request: &[u8]) -> Result<String, String> {
        self.certify(node, key, request)
            .map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }
}

#[cfg(test)]
mod tests;
