//! What a cluster is to run as soon as it exists: objects of its API, written as for `kubectl apply`.
//!
//! PID 1 only looks whether the text can be meant: what an object may hold is the API's business, and the node's that
//! makes them.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::source_map::SourceMap;
use super::yaml;

/// Together with the rest of the config they have to fit a frame of the control socket.
pub const BYTES_MAX: usize = 512 << 10;
/// All of them are taken over at once.
pub const DOCUMENTS_MAX: usize = 1000;

/// YAML documents, one behind the other. The `Debug` form does not show them: Secrets may be among them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifests(String);

impl Manifests {
    /// Reads every document as `T`; empty ones are left out.
    ///
    /// # Errors
    /// What is wrong, and where in the text.
    pub fn documents<T: DeserializeOwned>(&self) -> Result<Vec<T>, String> {
        // YAML 1.2, as the API reads it: `y` and `on` are texts.
        let options = serde_saphyr::options! { strict_booleans: true };
        serde_saphyr::from_multiple_with_options(&self.0, options).map_err(|error| {
            format!("in the manifests, {}", yaml::problem(&error, &SourceMap::of(&self.0)))
        })
    }

    /// The manifests in a text, if every document names an object.
    pub(super) fn read(text: String) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("must have at most {BYTES_MAX} bytes, found {}", text.len()));
        }
        let manifests = Self(text);
        let heads: Vec<ObjectHeader> = manifests.documents()?;
        if heads.len() > DOCUMENTS_MAX {
            return Err(format!(
                "must be at most {DOCUMENTS_MAX} documents, found {}",
                heads.len()
            ));
        }
        match (1..).zip(&heads).find_map(|(number, head)| Some((number, head.problem()?))) {
            Some((number, problem)) => Err(format!("document {number} {problem}")),
            None => Ok(manifests),
        }
    }
}

impl fmt::Debug for Manifests {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Manifests({} bytes)", self.0.len())
    }
}

/// What every object has.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ObjectHeader {
    api_version: Option<String>,
    kind: Option<String>,
    metadata: Option<Metadata>,
}

#[derive(Deserialize)]
struct Metadata {
    name: Option<String>,
}

impl ObjectHeader {
    fn problem(&self) -> Option<&'static str> {
        let name = self.metadata.as_ref().and_then(|metadata| metadata.name.as_deref());
        let is_missing = |text: Option<&str>| text.is_none_or(str::is_empty);
        if is_missing(self.api_version.as_deref()) {
            Some("has no apiVersion")
        } else if is_missing(self.kind.as_deref()) {
            Some("has no kind")
        } else if self.kind.as_deref() == Some("List") {
            Some("is a List: write its items as documents of their own")
        } else if is_missing(name) {
            // A generated name would be another one at every attempt.
            Some("has no metadata.name")
        } else {
            None
        }
    }
}
