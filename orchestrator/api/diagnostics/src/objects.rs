//! Stored objects, as diagnoses read them.
//!
//! A diagnosis must work on an object with a field that does not fit its view, so it reads such a field as absent.

use std::ops::Deref;

use podium_types::object;
use podium_views::{self as views, Decode, Event, ManagedFieldsEntry, decode_lossy};
use serde_json::Value;

pub(crate) type Announcement = Stored<views::Announcement>;
pub(crate) type ApiService = Stored<views::ApiService>;
pub(crate) type Autoscaler = Stored<views::Autoscaler>;
pub(crate) type BackingVolume = Stored<views::Storage>;
pub(crate) type BackupPlan = Stored<views::BackupPlan>;
pub(crate) type ClusterUpgrade = Stored<views::ClusterUpgrade>;
pub(crate) type DisruptionBudget = Stored<views::DisruptionBudget>;
pub(crate) type IngressClass = Stored<views::IngressClass>;
pub(crate) type Machine = Stored<views::Machine>;
pub(crate) type Namespace = Stored<views::Namespace>;
pub(crate) type NetworkPolicy = Stored<views::NetworkPolicy>;
pub(crate) type Node = Stored<views::Node>;
pub(crate) type PersistentVolume = Stored<views::PersistentVolume>;
pub(crate) type PersistentVolumeClaim = Stored<views::Claim>;
pub(crate) type Pod = Stored<views::Pod>;
pub(crate) type RoutingObject = Stored<views::RoutingObject>;
pub(crate) type Service = Stored<views::Service>;
pub(crate) type Workload = Stored<views::Workload>;

/// An object and its view.
#[derive(Debug, Default)]
pub(crate) struct Stored<View> {
    pub(crate) view: View,
    /// The whole object, for the functions that diagnoses share with the components that act on it.
    pub(crate) json: Value,
}

impl<View: Decode + Default> From<Value> for Stored<View> {
    fn from(json: Value) -> Self {
        Self { view: decode_lossy(&json), json }
    }
}

impl<View> Deref for Stored<View> {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl<View> Stored<View> {
    pub(crate) fn managed_fields(&self) -> Vec<ManagedFieldsEntry> {
        decode_lossy(object::at(&self.json, &["metadata", "managedFields"]))
    }
}

/// Reads an object whose JSON is not needed afterwards.
pub(crate) fn into_view<View: Decode + Default>(json: Value) -> View {
    decode_lossy(&json)
}

pub(crate) fn parse_event(stored: &[u8]) -> Option<Event> {
    serde_json::from_slice(stored).ok().map(into_view)
}

/// Returns the complete pod template of a workload.
pub(crate) fn find_template(workload: &Value) -> &Value {
    &workload["spec"].get("jobTemplate").unwrap_or(workload)["spec"]["template"]
}

/// Decodes the spec of a workload's pod template completely, for the checks that are shared with the node agent.
pub(crate) fn decode_template_spec(
    workload: &Value,
) -> Option<podium_types::k8s::api::core::v1::PodSpec> {
    podium_types::object::from_value(&find_template(workload)["spec"]).ok()
}
