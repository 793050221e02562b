//! Request options of the API verbs.

use podium_types::Propagation;

use crate::status::Status;

pub use podium_types::schema::FieldValidation;

/// Options of create, update and patch.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// Process the request without storing anything.
    pub dry_run: bool,
    /// Handling of unknown fields.
    pub field_validation: FieldValidation,
    /// The field manager for `metadata.managedFields`. Empty if unspecified.
    pub manager: String,
    /// See [`podium_types::trash::RESTORE_PARAMETER`].
    pub restores: bool,
    /// See [`podium_types::trash::ENTRY_PARAMETER`].
    pub trash_entry: Option<String>,
}

/// The `resourceVersionMatch` mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceVersionMatch {
    /// The state at exactly that revision.
    Exact,
    /// The state at that revision or later.
    NotOlderThan,
}

/// Options of get.
#[derive(Debug, Clone, Default)]
pub struct ReadOptions {
    /// The revision to read. `None` means the latest state, 0 this server's local state, and any other value at least
    /// that revision.
    pub resource_version: Option<u64>,
}

/// Options of list.
#[derive(Debug, Clone, Default)]
pub struct ListOptions {
    /// The label selector, such as `app in (a, b)`.
    pub label_selector: String,
    /// The field selector, such as `spec.nodeName=n1`.
    pub field_selector: String,
    /// Page size. If more items remain, the response includes a continue token.
    pub limit: Option<usize>,
    /// The token from the previous page.
    pub continue_token: Option<String>,
    /// The revision to read. `None` means the latest state, and 0 this server's local state.
    pub resource_version: Option<u64>,
    /// How `resource_version` is interpreted. Defaults to `NotOlderThan`.
    pub resource_version_match: Option<ResourceVersionMatch>,
}

/// Options of watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// The label selector, such as `app in (a, b)`.
    pub label_selector: String,
    /// The field selector, such as `spec.nodeName=n1`.
    pub field_selector: String,
    /// Start after this revision. Absent or 0: start with an event for each existing object.
    pub resource_version: Option<u64>,
    /// Must be `NotOlderThan` if `send_initial_events` is set, and `None` otherwise.
    pub resource_version_match: Option<ResourceVersionMatch>,
    /// Start with an event for each object, followed by an end marker if bookmarks are allowed.
    pub send_initial_events: Option<bool>,
    /// Whether the client accepts bookmarks.
    pub allow_bookmarks: bool,
}

impl WatchOptions {
    /// Rejects invalid combinations with Kubernetes' messages.
    pub(super) fn check(&self) -> Result<(), Status> {
        let refuse = |message: &str| {
            let subject = "ListOptions.meta.k8s.io \"\"";
            let field = "resourceVersionMatch";
            let status = Status::invalid_field(subject, field, "FieldValueForbidden", message);
            if self.resource_version_match != Some(ResourceVersionMatch::Exact) {
                return Err(status);
            }
            let unsupported = r#"Unsupported value: "Exact": supported values: "NotOlderThan""#;
            Err(status.cause("FieldValueNotSupported", unsupported, field))
        };
        match (self.send_initial_events.is_some(), self.resource_version_match) {
            (true, Some(ResourceVersionMatch::NotOlderThan)) | (false, None) => Ok(()),
            (true, _) => refuse(
                "Forbidden: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
            ),
            (false, Some(_)) => refuse(
                "Forbidden: resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ),
        }
    }
}

/// Options of delete.
#[derive(Debug, Clone, Default)]
pub struct DeleteOptions {
    /// Process the request without deleting anything.
    pub dry_run: bool,
    /// Overrides the pod's termination grace period.
    pub grace_period_seconds: Option<i64>,
    /// UID precondition.
    pub uid: Option<String>,
    /// resourceVersion precondition.
    pub resource_version: Option<String>,
    /// The propagation policy. Defaults to the one that the object's finalizers imply, or else to background deletion.
    pub propagation: Option<Propagation>,
    /// See [`podium_types::trash::ENTRY_PARAMETER`].
    pub trash_entry: Option<String>,
}
