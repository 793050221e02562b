//! `podium cluster bootstrap`: bootstraps a cluster with fewer machines than `cluster.expect`.
//!
//! Machines normally bootstrap once that many have discovered each other. If some will not arrive, an operator lists
//! the rest. The token in their machine config authenticates the request.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use podium_init::config;
use podium_peer::{PORT, PeerTimeouts, operator};
use serde_json::json;

use super::socket;
use crate::{output, progress};

/// Options of `podium cluster bootstrap`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Machine config that the machines booted with.
    #[arg(long)]
    config: PathBuf,
    /// Addresses of all initial machines: `10.0.2.11` or `10.0.2.11:6444`.
    #[arg(required = true, value_parser = socket::<PORT>)]
    machines: Vec<SocketAddr>,
}

/// Tells the listed machines to form a cluster, with the tokens from their config.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let path = options.config.display();
    let text = crate::config::read_text(&options.config)?;
    let (config, _) = config::decode_stored(&text).with_context(|| path.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let token = config.cluster.token.as_bytes();
    let voter_token = config.cluster.voter_token.as_ref().map(config::Token::as_bytes);
    let machine_names = progress::during("contacting the machines", || {
        runtime.block_on(operator::form(
            token,
            voter_token,
            &options.machines,
            PeerTimeouts::default(),
        ))
    })?;
    let addresses: Vec<String> =
        options.machines.iter().map(|machine| machine.ip().to_string()).collect();
    let summary = format!(
        "{} will form a cluster once they reach each other; their consoles show the progress. Then run:\n\n  podium kubeconfig --merge --name {} --endpoint {}",
        machine_names.join(", "),
        config.cluster.name,
        addresses.join(",")
    );
    output::print_result(&json!({"machines": machine_names}), summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_address_defaults_to_peer_port() {
        let address = socket::<PORT>;
        assert_eq!(address("10.0.2.11"), Ok(SocketAddr::from(([10, 0, 2, 11], PORT))));
        assert_eq!(address("10.0.2.11:7000"), Ok(SocketAddr::from(([10, 0, 2, 11], 7000))));
        assert!(address("n1").is_err());
    }
}
