//! Restarts `node` after another program has deleted its nftables tables. A new process programs all of them, and the
//! host firewall.

use std::time::Duration;

use podium_dataplane::TableMonitor;

use super::RestartSender;

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn run(mut monitor: TableMonitor, restart: RestartSender) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        match monitor.detect_deletion() {
            Ok(false) => {}
            Ok(true) => break,
            Err(error) => tracing::warn!("{:#}", anyhow::Error::from(error)),
        }
    }
    tracing::error!(
        "another program has deleted the node's nftables tables; Services and firewalls do not work without them"
    );
    restart.send_replace(Some("the nftables tables must be restored"));
}
