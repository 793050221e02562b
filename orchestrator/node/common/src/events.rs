//! Recording of Kubernetes Events.

use podium_api::client::SharedClient;
use podium_api::seams::Clock;
use podium_types::kind::resources;
use podium_types::notice::Known;
use podium_types::{Notice, ObjectKey, Regarding, Severity};

/// A notice about a node.
pub fn node_notice(name: &str, severity: Severity, reason: &str, message: String) -> Notice {
    Notice {
        regarding: Regarding {
            key: ObjectKey::new(resources::NODES, "", name),
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            // Of a node, events carry the name in place of the uid: that is where kubectl looks for them.
            uid: name.to_owned(),
            resource_version: String::new(),
            field_path: String::new(),
        },
        severity,
        reason: reason.to_owned(),
        message,
        action: "",
        component: "kubelet",
    }
}

/// Writes one event, or counts up the one that says the same. One that is refused is lost, as events may be.
pub async fn record(client: &SharedClient, clock: &dyn Clock, notice: &Notice) {
    if let Err(refusal) = write(client, notice, clock).await {
        tracing::debug!(reason = %notice.reason, %refusal, "an event is not recorded");
    }
}
