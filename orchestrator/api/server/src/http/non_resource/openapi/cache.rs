//! Cache of generated OpenAPI documents. Concurrent requests share one generation and one copy.

use std::collections::BTreeMap;
use std::future::ready;
use std::io::{self, Write as _};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderValue;
use http::header::{CONTENT_ENCODING, ETAG, VARY};
use podium_std_ext::MutexExt as _;
use tokio::sync::OnceCell;

use crate::http::RequestContext;
use crate::http::content::compress::{THRESHOLD_BYTES, accepts_gzip};
use crate::http::response::{self, Reply};
use crate::status::Status;

/// After this time a document is dropped, so that an idle server returns the memory.
const LIFETIME: Duration = Duration::from_secs(600);

/// Holds the latest version of each document, by name and content type.
#[derive(Default)]
pub(in crate::http) struct DocumentCache(Arc<Mutex<BTreeMap<DocumentId, Arc<CachedDocument>>>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DocumentId {
    pub(super) name: String,
    pub(super) content_type: &'static str,
}

struct CachedDocument {
    etag: HeaderValue,
    plain: OnceCell<Bytes>,
    compressed: OnceCell<Bytes>,
}

impl DocumentCache {
    /// Answers a request for a document, and calls `generate` unless the client or the cache has the version `etag`.
    pub(super) async fn serve(
        &self,
        context: &RequestContext<'_>,
        id: DocumentId,
        etag: HeaderValue,
        generate: impl FnOnce() -> Bytes,
    ) -> Result<Reply, Status> {
        let mut reply = response::empty(304);
        let mut is_compressed = false;
        if !response::matches_etag(context.headers, &etag) {
            let content_type = HeaderValue::from_static(id.content_type);
            let document = self.find_or_add(id, &etag);
            let mut body = document.plain.get_or_init(|| ready(generate())).await;
            is_compressed = body.len() >= THRESHOLD_BYTES && accepts_gzip(context.headers);
            if is_compressed {
                body = document
                    .compressed
                    .get_or_try_init(|| ready(compress(body)))
                    .await
                    .map_err(Status::internal)?;
            }
            reply = response::bytes(content_type, body.clone());
        }
        let headers = reply.headers_mut();
        headers.extend([(ETAG, etag), (VARY, HeaderValue::from_static("Accept"))]);
        if is_compressed {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        Ok(reply)
    }

    /// Returns the entry for this version of a document, replacing any other version. The entry expires [`LIFETIME`]
    /// after the first version was added.
    fn find_or_add(&self, id: DocumentId, etag: &HeaderValue) -> Arc<CachedDocument> {
        let mut documents = self.0.lock_unpoisoned();
        if let Some(document) = documents.get(&id).filter(|document| document.etag == etag) {
            return Arc::clone(document);
        }
        let document = Arc::new(CachedDocument {
            etag: etag.clone(),
            plain: OnceCell::new(),
            compressed: OnceCell::new(),
        });
        if documents.insert(id.clone(), Arc::clone(&document)).is_none() {
            let documents = Arc::clone(&self.0);
            podium_tasks::spawn(async move {
                tokio::time::sleep(LIFETIME).await;
                documents.lock_unpoisoned().remove(&id);
            });
        }
        document
    }
}

fn compress(plain: &[u8]) -> io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain)?;
    Ok(encoder.finish()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn document_is_shared_until_it_changes_or_expires() {
        let cache = DocumentCache::default();
        let id = DocumentId { name: "v2".to_owned(), content_type: "application/json" };
        let find =
            |etag| Arc::downgrade(&cache.find_or_add(id.clone(), &HeaderValue::from_static(etag)));
        let first = find("1");
        assert!(first.ptr_eq(&find("1")));
        let second = find("2");
        assert_eq!((first.strong_count(), second.strong_count()), (0, 1));
        tokio::time::sleep(LIFETIME * 2).await;
        assert_eq!(second.strong_count(), 0);
    }
}
