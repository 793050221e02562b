//! A parsed CustomResourceDefinition (CRD) with all its versions.

use std::sync::Arc;

use podium_store::Record;
use podium_types::crd::naming::CrdSummary;
use podium_types::{Resource, canonical, crd, kinds, object};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

#[derive(Debug)]
pub struct RegisteredCrd {
    pub(super) record: Arc<Record>,
    /// The CRD's names and status, without its schemas.
    pub summary: CrdSummary,
    /// Whether the CRD is terminating.
    pub is_terminating: bool,
    /// Hash of the parts of the CRD from which `versions` is built.
    digest: [u8; 32],
    /// Served and unserved versions. Empty until the CRD is established.
    versions: Vec<Arc<Resource>>,
}

impl RegisteredCrd {
    /// Parses a CRD. If its definition equals that of `previous`, reuses the existing versions, so that their watches
    /// continue.
    pub(super) fn read(record: &Arc<Record>, previous: Option<&Self>) -> Self {
        let mut definition: Value = crate::stored::parse(record);
        let outline = CrdSummary::read(&definition);
        let is_terminating = object::deletion_timestamp(&definition).is_some();
        let mut registered = Self {
            record: Arc::clone(record),
            summary: outline,
            is_terminating,
            digest: [0; 32],
            versions: Vec::new(),
        };
        // A later version of Podium may have the kind built in.
        if !registered.summary.is_established()
            || kinds::stored(&registered.summary.resource()).is_some()
        {
            return registered;
        }
        definition["spec"]["names"] = json!(registered.summary.status.accepted_names);
        let digest = Sha256::new_with_prefix(object::uid(&definition));
        // The digest of the UID and the spec identifies the definition.
        registered.digest =
            digest.chain_update(canonical::encode(&definition["spec"])).finalize().into();
        registered.versions = match previous.filter(|previous| previous.digest == registered.digest)
        {
            Some(previous) => previous.versions.clone(),
            None => {
                let versions = crd::definitions(&definition, record.mod_revision.0).into_iter();
                versions.flat_map(|version| Resource::all_of(&Arc::new(version))).collect()
            }
        };
        registered
    }

    /// Returns the served versions.
    pub(super) fn served(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.versions.iter().filter(|version| {
            version.definition.custom.as_ref().is_some_and(|custom| custom.served)
        })
    }

    /// Returns the storage version.
    #[must_use]
    pub fn stored(&self) -> Option<&Arc<Resource>> {
        self.versions.iter().find(|version| version.is_stored_form())
    }

    /// Returns the version for a `group/version` string.
    #[must_use]
    pub fn version(&self, api_version: &str) -> Option<&Arc<Resource>> {
        self.versions.iter().find(|version| version.kind.api_version() == api_version)
    }

    /// Returns true if `resource` is a current version of this CRD.
    #[must_use]
    pub fn has(&self, resource: &Resource) -> bool {
        self.versions.iter().any(|version| Arc::ptr_eq(&version.definition, &resource.definition))
    }
}
