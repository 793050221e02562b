//! Protobuf responses: objects, lists and watch events of built-in kinds, and the PartialObjectMetadata of any kind.

use std::io;

use bytes::Bytes;
use futures::stream;
use http::HeaderValue;
use podium_types::Kind;
use podium_types::protobuf::Message;
use podium_types::schema::{Schema, protobuf_envelope, write_protobuf};

use super::transform::CHUNK_BYTES;
use crate::host_traits::yield_periodically;
use crate::http::response::{self, Reply};
use crate::pipeline::{Listing, ServedObject};
use crate::status::Status;

pub(in crate::http) const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
pub(in crate::http) const WATCH_MEDIA_TYPE: &str =
    "application/vnd.kubernetes.protobuf;stream=watch";

/// The field numbers of every list kind.
const LIST_METADATA: u32 = 1;
const LIST_ITEMS: u32 = 2;
/// The only field of PartialObjectMetadata.
const OBJECT_METADATA: u32 = 1;

/// Returns the kind PartialObjectMetadata, with the schema of its only field.
pub(super) fn metadata_kind(version: &'static str) -> Kind {
    let schema = Schema::built_in("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta".to_owned());
    Kind::new("meta.k8s.io", version, "PartialObjectMetadata", schema)
}

/// Encodes an object's metadata as a message of [`metadata_kind`].
pub(super) fn metadata_message(kind: &Kind, object: &ServedObject) -> Result<Bytes, Status> {
    let mut wrapper = Message::default();
    wrapper.bytes(OBJECT_METADATA, &message(kind, &object.metadata_json())?);
    Ok(wrapper.into_bytes().into())
}

/// Encodes an object's message, without the envelope.
pub(super) fn message(kind: &Kind, json: &[u8]) -> Result<Bytes, Status> {
    write_protobuf(kind, json).map(Bytes::from).map_err(Status::internal)
}

pub(super) fn object(code: u16, kind: &Kind, message: &[u8]) -> Reply {
    let mut body = protobuf_envelope(kind.api_version(), &kind.name, message.len());
    body.extend_from_slice(message);
    response::encoded(code, HeaderValue::from_static(MEDIA_TYPE), body)
}

/// Streams a list. The envelope starts with the total length, so the items that the cache cannot hold are encoded
/// twice.
pub(super) async fn list(
    kind: &Kind,
    listing: Listing,
    encode_item: impl Fn(&ServedObject) -> Result<Bytes, Status> + Send + Sync + 'static,
) -> Result<Reply, Status> {
    let metadata = list_metadata(&listing);
    let mut length = metadata.len();
    for (index, object) in listing.items.iter().enumerate() {
        yield_periodically(index).await;
        length += Message::field_length(LIST_ITEMS, encode_item(object)?.len());
    }
    let mut head =
        Some([protobuf_envelope(kind.api_version(), &kind.list_name(), length), metadata].concat());
    let mut items = listing.items.into_iter();
    let chunks = std::iter::from_fn(move || {
        let mut chunk = Message::with_capacity(length.min(CHUNK_BYTES));
        chunk.raw(&head.take().unwrap_or_default());
        while chunk.as_bytes().len() < CHUNK_BYTES
            && let Some(object) = items.next()
        {
            match encode_item(&object) {
                Ok(message) => chunk.bytes(LIST_ITEMS, &message),
                Err(status) => return Some(Err(io::Error::other(status.message))),
            }
        }
        Some(Bytes::from(chunk.into_bytes())).filter(|bytes| !bytes.is_empty()).map(Ok)
    });
    Ok(response::stream(MEDIA_TYPE, stream::iter(chunks)))
}

fn list_metadata(listing: &Listing) -> Vec<u8> {
    let mut fields = Message::default();
    fields.bytes(2, listing.revision.to_string().as_bytes());
    if let Some(token) = &listing.continue_token {
        fields.bytes(3, token.as_bytes());
    }
    if let Some(remaining) = listing.remaining {
        fields.number(4, remaining);
    }
    Message::nested(LIST_METADATA, &fields).into_bytes()
}

/// Appends a watch frame: a big-endian length, and a WatchEvent whose object has its own envelope.
pub(super) fn push_event(out: &mut Vec<u8>, event_type: &str, kind: &Kind, message: &[u8]) {
    let envelope = protobuf_envelope(kind.api_version(), &kind.name, message.len());
    let object_bytes = envelope.len() + message.len();
    let mut head = Message::with_capacity(32);
    head.bytes(1, event_type.as_bytes());
    head.header(2, Message::field_length(1, object_bytes));
    head.header(1, object_bytes);
    let length = head.as_bytes().len() + object_bytes;
    out.reserve(4 + length);
    for part in [&(length as u32).to_be_bytes(), head.as_bytes(), &envelope, message] {
        out.extend_from_slice(part);
    }
}
