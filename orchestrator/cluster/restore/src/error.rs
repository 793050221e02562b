//! Why a restore, or one of its objects, fails.

use podium_remedy::remedy;
use podium_types::ObjectKey;
use podium_views::FieldError;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The API server's response, with its HTTP status code.
    #[error("{message}")]
    Rejected { code: u16, message: String },
    /// A request or transfer did not finish. This ends the run.
    #[error("{0}")]
    Interrupted(String),

    #[error("there is no {selector} in {place}")]
    NotFound { selector: String, place: &'static str },
    #[error(
        "{selector} matches both {first} and {second}: pass --namespace, or add the API group to the kind"
    )]
    AmbiguousName { selector: String, first: String, second: String },
    #[error("{object} was deleted more than once, each time with its own data; choose one with --id, or with --since and --until:\n{}", .choices.join("\n"))]
    AmbiguousDeletion { object: String, choices: Vec<String> },
    #[error("--id {0} is the start of several IDs; `podium trash list -o json` shows them in full")]
    AmbiguousId(String),
    #[error("--skip {0} matches none of the objects")]
    UnusedSkip(String),
    #[error("{}", remedy!(
        "--paused needs a new or paused namespace; `kubectl label namespace {name} podium.dev/paused=` pauses all its new pods",
        name = _0
    ))]
    NotPaused(String),
    #[error("--replace needs Podium 0.4.0 or later on all machines")]
    OldCluster,
    #[error(
        "--replace needs the trash, which is off; turn it on with `podium trash retention 24h`"
    )]
    TrashOff,
    #[error("the cluster sent an invalid description of its trash")]
    InvalidTrash,
    #[error("{0} is still being deleted; `podium why` shows the cause")]
    StillDeleting(String),

    #[error(
        "the data of its volume is not available; --empty-volumes gives the claim a new, empty volume"
    )]
    NoData,
    #[error(
        "the data of its volume is not available, and the claim that exists keeps its own; --skip accepts that"
    )]
    NoOtherData,
    #[error(
        "its volume on {0} is lost, so the claim that exists keeps its own; --skip accepts that"
    )]
    LostData(String),
    #[error(
        "its data is on external storage; if no other cluster uses that, first restore persistentvolume/{0}"
    )]
    ExternalData(String),
    #[error(
        "a pod uses it together with pvc/{other}, and would start on data from two different times; add pvc/{claim} to the command, or keep its present data with --skip pvc/{claim}"
    )]
    OtherInstant { claim: String, other: String },
    #[error("its data was or will be erased with its claim; restore the claim instead")]
    NoClaim,
    #[error("it stays Terminating, and usable, for as long as its claim exists")]
    BoundVolume,
    #[error(
        "the data of its claim {0} is missing; restore that from a backup, or pass --empty-volumes"
    )]
    MissingClaim(String),
    #[error(
        "an import had copied only a part of its files; repeat that, or name only this claim and pass --as to inspect them"
    )]
    UnfinishedCopy,
    #[error("its files differ from those in the source")]
    OutdatedCopy,
    #[error("its volume was not created by the import, and has other files than the source")]
    ForeignFiles,
    #[error("its volume belongs to the claim {0}")]
    VolumeTaken(String),
    #[error(
        "its volume was restored and deleted again; `podium trash list` shows that later deletion of {0}"
    )]
    DeletedAgain(String),
    #[error("{}", remedy!(
        "replacing it would erase a volume that the trash cannot keep; first run `kubectl patch pv {name} -p {patch}`",
        name = _0,
        patch = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#
    ))]
    WouldErase(String),
    #[error("the ResourceQuota {quota} would not let it be created again ({limit})")]
    ExceedsQuota { quota: String, limit: String },
    #[error(
        "the pod {pod} uses it and could not start again; stop that pod yourself, or fix this: {cause}"
    )]
    PodRejected { pod: String, cause: Box<RestoreError> },
    #[error("{0} exists with other permissions; --skip {0} binds to it as it is")]
    OtherRole(String),
    #[error("{}", remedy!(
        "it was deleted more than once, each time with its own data; run `podium undelete pvc/{name} -n {namespace}` with {choices}, then repeat this command with --skip pvc/{name}",
        name = claim.name,
        namespace = claim.namespace,
        choices = choices.join(" or ")
    ))]
    SeveralDeletions { claim: Box<ObjectKey>, choices: Vec<String> },
    #[error("the data of a snapshot cannot be restored; --skip accepts that")]
    Snapshot,
    #[error(
        "a copy would share {0} with the original; `podium backup extract SOURCE --out DIRECTORY` writes a manifest that you can edit"
    )]
    SharedWithOriginal(String),
    #[error("its namespace is being deleted; restore namespace/{0} instead")]
    NamespaceTerminating(String),
    #[error(
        "it was stored without {0}; restore or update its CRD, then repeat the command with --replace"
    )]
    DroppedFields(String),
    #[error("{object} cannot be decoded ({field})")]
    Unreadable { object: String, field: FieldError },
    #[error("it was deleted again during the restore")]
    Removed,
    #[error("it waits for {0}")]
    Blocked(String),
}

impl RestoreError {
    /// Whether the same request may succeed soon, as it does once a restored webhook server has started.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Rejected { code: 409 | 429 | 500..=504, .. })
    }
}
