//! Rendering of objects, lists and watch events as full objects, Tables or PartialObjectMetadata.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use jiff::Timestamp;
use podium_types::Resource;
use podium_types::resource::{DefaultRules, Rules};
use serde_json::{Value, json};

use crate::http::response::{self, Reply};
use crate::pipeline::{Listing, ServedObject};
use crate::status::Status;

use super::compress::{LargeResponse, THRESHOLD_BYTES};
use super::negotiate::{Encoding, Representation, ResponseFormat};

/// Approximate response chunk size. Balances the number of writes against memory per client.
const CHUNK_BYTES: usize = 32 * 1024;

/// The `includeObject` option of a Table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::http) enum Include {
    Nothing,
    Metadata,
    Object,
}

impl Include {
    pub(in crate::http) fn parse(text: Option<&str>) -> Result<Self, Status> {
        match text {
            None | Some("Metadata") => Ok(Self::Metadata),
            Some("None") => Ok(Self::Nothing),
            Some("Object") => Ok(Self::Object),
            Some(other) => {
                Err(Status::bad_request(format!("unrecognized includeObject value: {other:?}")))
            }
        }
    }
}

/// Rendering options for one response.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) struct View {
    pub(in crate::http) form: ResponseFormat,
    pub(in crate::http) include: Include,
    /// Reference time for age columns.
    pub(in crate::http) now: Timestamp,
}

impl View {
    /// Renders one object.
    pub(in crate::http) fn object(
        &self,
        code: u16,
        resource: Option<&Resource>,
        object: &ServedObject,
    ) -> Reply {
        let json = match self.form.shape {
            Representation::Table => self.table_of_one(resource, object, true),
            Representation::Whole | Representation::Metadata => self.item(resource, object),
        };
        match self.form.encoding {
            Encoding::Json => response::json_bytes(code, json),
            Encoding::Yaml => match serde_json::from_slice(&json) {
                Ok(value) => response::value(code, Encoding::Yaml, &value),
                Err(error) => response::status(&Status::internal(error)),
            },
        }
    }

    /// Renders a list as a chunked response.
    pub(in crate::http) fn list(self, resource: Arc<Resource>, listing: Listing) -> Reply {
        let bytes: usize = listing.items.iter().map(ServedObject::stored_bytes).sum();
        let chunks = self.chunks(resource, listing);
        match self.form.encoding {
            Encoding::Json => {
                let mut reply = response::json_stream(stream::iter(chunks));
                if bytes >= THRESHOLD_BYTES {
                    reply.extensions_mut().insert(LargeResponse);
                }
                reply
            }
            Encoding::Yaml => {
                let whole: Vec<Bytes> = chunks.collect();
                match serde_json::from_slice(&whole.concat()) {
                    Ok(list) => response::value(200, Encoding::Yaml, &list),
                    Err(error) => response::status(&Status::internal(error)),
                }
            }
        }
    }

    fn chunks(
        self,
        resource: Arc<Resource>,
        listing: Listing,
    ) -> impl Iterator<Item = Bytes> + Send + 'static {
        let head = self.head(&resource, &listing);
        let mut items = listing.items.into_iter().enumerate();
        let mut piece = head.into_bytes();
        let mut ended = false;
        std::iter::from_fn(move || {
            if ended {
                return None;
            }
            while piece.len() < CHUNK_BYTES {
                let Some((index, item)) = items.next() else {
                    piece.extend_from_slice(b"]}\n");
                    ended = true;
                    break;
                };
                if index > 0 {
                    piece.push(b',');
                }
                piece.extend_from_slice(&self.item(Some(&resource), &item));
            }
            Some(Bytes::from(std::mem::take(&mut piece)))
        })
    }

    /// Renders the part of a list before its items.
    fn head(&self, resource: &Resource, listing: &Listing) -> String {
        let mut metadata = json!({"resourceVersion": listing.revision.to_string()});
        if let Some(token) = &listing.continue_token {
            metadata["continue"] = json!(token);
        }
        if let Some(remaining) = listing.remaining {
            metadata["remainingItemCount"] = json!(remaining);
        }
        match self.form.shape {
            Representation::Whole => {
                let (kind, version) = (resource.kind.list_name(), resource.kind.api_version());
                format!(
                    r#"{{"kind":"{kind}","apiVersion":"{version}","metadata":{metadata},"items":["#
                )
            }
            Representation::Metadata => format!(
                r#"{{"kind":"PartialObjectMetadataList","apiVersion":"meta.k8s.io/v1","metadata":{metadata},"items":["#
            ),
            Representation::Table => {
                let columns = json!(resource.rules().columns());
                format!(
                    r#"{{"kind":"Table","apiVersion":"meta.k8s.io/v1","metadata":{metadata},"columnDefinitions":{columns},"rows":["#
                )
            }
        }
    }

    fn item(&self, resource: Option<&Resource>, item: &ServedObject) -> Bytes {
        match self.form.shape {
            Representation::Whole => item.json(),
            Representation::Metadata => metadata_of(item).into(),
            Representation::Table => self.row(resource, item).into(),
        }
    }

    /// Renders a watch event's object. `first` marks the first event of a Table watch.
    pub(in crate::http) fn event_object(
        &self,
        resource: &Resource,
        object: &ServedObject,
        first: bool,
    ) -> Bytes {
        match self.form.shape {
            Representation::Whole | Representation::Metadata => self.item(Some(resource), object),
            Representation::Table => self.table_of_one(Some(resource), object, first),
        }
    }

    fn table_of_one(
        &self,
        resource: Option<&Resource>,
        object: &ServedObject,
        columns: bool,
    ) -> Bytes {
        let rules = resource.map_or(&DefaultRules as &dyn Rules, Resource::rules);
        let columns = if columns { json!(rules.columns()) } else { json!([]) };
        let (row, object) = (self.row(resource, object), object.value());
        let metadata = json!({"resourceVersion": object["metadata"]["resourceVersion"]});
        format!(
            r#"{{"kind":"Table","apiVersion":"meta.k8s.io/v1","metadata":{metadata},"columnDefinitions":{columns},"rows":[{row}]}}"#
        )
        .into()
    }

    fn row(&self, resource: Option<&Resource>, object: &ServedObject) -> String {
        let value = object.value();
        let cells = Value::from(match resource {
            Some(resource) => resource.cells(&value, self.now),
            None => DefaultRules.cells(&value, self.now),
        });
        let object = match self.include {
            Include::Nothing => "null".to_owned(),
            Include::Metadata => metadata_of(object),
            Include::Object => String::from_utf8_lossy(&object.json()).into_owned(),
        };
        format!(r#"{{"cells":{cells},"object":{object}}}"#)
    }
}

fn metadata_of(object: &ServedObject) -> String {
    let metadata = object.metadata_json();
    let metadata = String::from_utf8_lossy(&metadata);
    format!(
        r#"{{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":{metadata}}}"#
    )
}
