//! Partial deserialization of stored objects, which keeps diagnostics cheap. Reads just enough to find an object's
//! owner and to decide whether the object may be unhealthy and must be parsed in full.
//!
//! Names and labels are borrowed from the stored bytes, since they never contain JSON escapes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use jiff::Timestamp;
use podium_types::LabelSelector;
use podium_types::problem::{
    DATA_OUTSIDE_VOLUME, LISTENING, ListeningPorts, PORT_CLOSED, VOLUME_SPACE_LOW,
};
use podium_types::time::parse_time;
use podium_views::{READY, is_terminal_phase};
use serde::Deserialize;
use serde_json::Value;

/// A partially parsed object of any kind. Fields that the kind lacks stay empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ObjectSummary<'a> {
    #[serde(skip)]
    bytes: &'a [u8],
    #[serde(borrow)]
    pub(crate) metadata: Metadata<'a>,
    #[serde(borrow)]
    pub(crate) spec: Spec<'a>,
    #[serde(borrow)]
    pub(crate) status: Status<'a>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata<'a> {
    name: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) uid: &'a str,
    #[serde(borrow)]
    pub(crate) labels: BTreeMap<&'a str, &'a str>,
    #[serde(borrow)]
    owner_references: Vec<Owner<'a>>,
    #[serde(borrow)]
    creation_timestamp: Option<&'a str>,
    #[serde(borrow)]
    deletion_timestamp: Option<&'a str>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Owner<'a> {
    #[serde(borrow)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    name: Cow<'a, str>,
    controller: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec<'a> {
    pub(crate) node_name: &'a str,
    pub(crate) service_account_name: &'a str,
    pub(crate) host_network: bool,
    pub(crate) replicas: usize,
    pub(crate) unschedulable: bool,
    #[serde(borrow)]
    pub(crate) taints: Vec<Taint<'a>>,
    pub(crate) newcomer: Option<serde::de::IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Taint<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'a str,
    pub(crate) effect: &'a str,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status<'a> {
    #[serde(borrow)]
    phase: Cow<'a, str>,
    #[serde(borrow)]
    conditions: Vec<Condition<'a>>,
    container_statuses: Vec<Restarts>,
    init_container_statuses: Vec<Restarts>,
    pub(crate) voter: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Condition<'a> {
    #[serde(borrow, rename = "type")]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    status: Cow<'a, str>,
    #[serde(borrow)]
    message: Cow<'a, str>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Restarts {
    restart_count: i64,
}

impl<'a> ObjectSummary<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().map(|summary: Self| Self { bytes, ..summary })
    }

    /// Parses the full object. The bytes are valid JSON, because the summary was parsed from them.
    pub(crate) fn parse_full(&self) -> Value {
        serde_json::from_slice(self.bytes).unwrap_or_default()
    }

    /// Size of the stored object in bytes, which is the cost of a full parse.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn name(&self) -> &'a str {
        self.metadata.name
    }

    pub(crate) fn created(&self) -> Option<Timestamp> {
        self.metadata.creation_timestamp.and_then(parse_time)
    }

    /// The kind and name of the controller owner.
    pub(crate) fn owner(&self) -> Option<(&str, &str)> {
        let owner = self.metadata.owner_references.iter().find(|owner| owner.controller)?;
        Some((&owner.kind, &owner.name))
    }

    pub(crate) fn matches(&self, selector: &LabelSelector) -> bool {
        selector.matches_labels(|key| self.metadata.labels.get(key).copied())
    }

    /// Whether the condition of this type is true.
    pub(crate) fn has_true_condition(&self, kind: &str) -> bool {
        self.status
            .conditions
            .iter()
            .any(|condition| condition.kind == kind && condition.status == "True")
    }

    /// The ports on which the pod listens, if its node has reported them.
    pub(crate) fn listening_ports(&self) -> Option<ListeningPorts> {
        let condition =
            self.status.conditions.iter().find(|condition| condition.kind == LISTENING)?;
        ListeningPorts::parse(&condition.message)
    }

    /// The kind and name of the workload that users know the pod by: a Deployment rather than its ReplicaSet.
    pub(crate) fn workload(&self) -> Option<(&str, &str)> {
        let (kind, name) = self.owner()?;
        let hash = self.metadata.labels.get("pod-template-hash");
        match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
            Some(deployment) if kind == "ReplicaSet" => Some(("Deployment", deployment)),
            _ => Some((kind, name)),
        }
    }

    /// Whether the pod is neither terminating nor in a terminal phase.
    pub(crate) fn is_active(&self) -> bool {
        self.metadata.deletion_timestamp.is_none() && !self.has_ended()
    }

    pub(crate) fn has_ended(&self) -> bool {
        is_terminal_phase(&self.status.phase)
    }

    /// Whether the pod has an interface in the pod network, or is about to.
    pub(crate) fn is_attached(&self) -> bool {
        !self.spec.node_name.is_empty() && !self.spec.host_network && !self.has_ended()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_active() && self.has_true_condition(READY)
    }

    /// Whether the summary alone shows that the pod is healthy.
    pub(crate) fn is_healthy(&self) -> bool {
        let Status { phase, container_statuses, init_container_statuses, .. } = &self.status;
        let mut containers = container_statuses.iter().chain(init_container_statuses);
        let is_done = phase == "Succeeded" && self.metadata.deletion_timestamp.is_none();
        is_done
            || (self.is_ready()
                && !self.has_true_condition(VOLUME_SPACE_LOW)
                && !self.has_true_condition(PORT_CLOSED)
                && !self.has_true_condition(DATA_OUTSIDE_VOLUME)
                && containers.all(|container| container.restart_count == 0))
    }
}

/// Whether a stored object's JSON contains `text`. This is the cheapest filter, used to skip most objects.
pub(crate) fn mentions(bytes: &[u8], text: &str) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|json| json.contains(text))
}
