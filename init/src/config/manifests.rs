//! Bootstrap manifests: API objects to create in a new cluster, in the format of `kubectl apply`.
//!
//! PID 1 checks only the basic structure. The node creates the objects, and the API server validates them.

use std::fmt;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_saphyr::options::DuplicateKeyPolicy;

use super::source_map::SourceMap;
use super::{Problem, yaml};

/// The manifests and the rest of the config must fit in one control socket frame.
pub const BYTES_MAX: usize = 512 << 10;
/// Limits the number of documents, which are all imported at once.
pub const DOCUMENTS_MAX: usize = 1000;

/// Multi-document YAML. `Debug` omits the contents, which may include Secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifests(String);

/// Invalid bootstrap manifests.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestsError {
    #[error("in the manifests, {0}")]
    Syntax(Problem),
    #[error("must have at most {BYTES_MAX} bytes, found {0}")]
    TooLarge(usize),
    #[error("must be at most {DOCUMENTS_MAX} documents, found {0}")]
    TooManyDocuments(usize),
    /// A document does not identify an object. `number` counts from 1.
    #[error("document {number} {problem}")]
    Document { number: usize, problem: String },
}

impl Manifests {
    /// Deserializes every non-empty document as `T`. An error gives the cause and its position.
    pub fn documents<T: DeserializeOwned>(&self) -> Result<Vec<T>, ManifestsError> {
        // kubectl reads YAML 1.1, in which `on` is a boolean and `0644` is octal.
        let options = serde_saphyr::options! {
            legacy_octal_numbers: true,
            duplicate_keys: DuplicateKeyPolicy::LastWins,
        };
        serde_saphyr::from_multiple_with_options(&self.0, options).map_err(|error| {
            ManifestsError::Syntax(yaml::problem(&error, &SourceMap::parse(&self.0)))
        })
    }

    /// Parses manifests and checks that every document identifies an object.
    pub(super) fn read(text: String) -> Result<Self, ManifestsError> {
        if text.len() > BYTES_MAX {
            return Err(ManifestsError::TooLarge(text.len()));
        }
        let manifests = Self(text);
        let headers: Vec<ObjectHeader> = manifests.documents()?;
        let count: usize = headers.iter().map(|header| header.items().map_or(1, <[_]>::len)).sum();
        if count > DOCUMENTS_MAX {
            return Err(ManifestsError::TooManyDocuments(count));
        }
        for (number, header) in (1..).zip(&headers) {
            if let Some(problem) = header.problem() {
                return Err(ManifestsError::Document { number, problem });
            }
        }
        Ok(manifests)
    }
}

impl fmt::Debug for Manifests {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Manifests({} bytes)", self.0.len())
    }
}

/// The fields that identify an API object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ObjectHeader {
    api_version: Option<String>,
    kind: Option<String>,
    metadata: Option<Metadata>,
    items: Option<Items>,
}

/// The `items` field, which can hold anything in an object that is not a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum Items {
    Objects(Vec<ObjectHeader>),
    Other(IgnoredAny),
}

#[derive(Deserialize)]
struct Metadata {
    name: Option<String>,
}

impl ObjectHeader {
    /// Returns the items of a `List`, or of a typed list such as `PodList`.
    fn items(&self) -> Option<&[Self]> {
        let Some(Items::Objects(items)) = &self.items else { return None };
        let is_list = self.kind.as_deref().is_some_and(|kind| kind.ends_with("List"));
        let has_name = self.metadata.as_ref().is_some_and(|metadata| metadata.name.is_some());
        (is_list && !has_name).then_some(items)
    }

    fn problem(&self) -> Option<String> {
        let Some(items) = self.items() else { return self.object_problem().map(str::to_owned) };
        (1..)
            .zip(items)
            .find_map(|(number, item)| Some(format!("item {number} {}", item.object_problem()?)))
    }

    /// Returns why this header does not identify a single Kubernetes object, if it does not.
    fn object_problem(&self) -> Option<&'static str> {
        let name = self.metadata.as_ref().and_then(|metadata| metadata.name.as_deref());
        let is_missing = |text: Option<&str>| text.is_none_or(str::is_empty);
        if is_missing(self.api_version.as_deref()) {
            Some("has no apiVersion")
        } else if is_missing(self.kind.as_deref()) {
            Some("has no kind")
        } else if self.kind.as_deref() == Some("List") {
            Some("is a List that is nested, has a name, or lacks a list of objects in items")
        } else if is_missing(name) {
            // A generated name would differ on every retry.
            Some("has no metadata.name")
        } else {
            None
        }
    }
}
