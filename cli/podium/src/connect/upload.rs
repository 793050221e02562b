//! Streaming upload of a file to the API.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, HeaderValue};
use podium_client::https::HttpResponse;

use super::Api;
use crate::progress;

/// Read buffer size.
const BUFFER_BYTES: usize = 256 * 1024;
const CHANGED: &str = "the file changed during the upload";
const INTERRUPTED: &str = "the upload was interrupted, so run the command again";

/// Counts the bytes of uploads that run together, and shows them as a detail of the operation's progress.
#[derive(Default)]
pub(crate) struct UploadProgress {
    total_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

impl UploadProgress {
    fn add_file(&self, bytes: u64) {
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn add_sent(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        progress::set_detail("upload", &self.describe());
    }

    fn describe(&self) -> String {
        let sent_bytes = self.sent_bytes.load(Ordering::Relaxed);
        let total_bytes = self.total_bytes.load(Ordering::Relaxed);
        if sent_bytes == total_bytes {
            return "sent, waiting for the response".to_owned();
        }
        format!("{} of {} MiB sent", sent_bytes >> 20, total_bytes.div_ceil(1 << 20))
    }
}

impl Api {
    /// Posts a file, which other threads may upload at the same time. The server can reject it, as for lack of space,
    /// before the whole body is sent. An HTTP error status is returned as a response. The request must be safe to
    /// repeat.
    pub(crate) fn upload(
        &self,
        path: &str,
        file: &File,
        timeout: Duration,
        upload_progress: &UploadProgress,
    ) -> anyhow::Result<HttpResponse> {
        let bytes = file.metadata()?.len();
        let headers = HeaderMap::from_iter([
            (CONTENT_LENGTH, HeaderValue::from(bytes)),
            (EXPECT, HeaderValue::from_static("100-continue")),
        ]);
        let explain = |error| self.explain_disconnect(INTERRUPTED, &error);
        let exchange = self.begin("POST", path, headers, Some(timeout))?;
        let mut upload = match exchange.wait_for_continue().map_err(explain)? {
            Ok(upload) => upload,
            Err(response) => return Ok(response),
        };
        upload_progress.add_file(bytes);
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut offset = 0;
        while let length @ 1.. = file.read_at(&mut buffer, offset)? {
            offset += length as u64;
            ensure!(offset <= bytes, CHANGED);
            if let Err(error) = upload.write(buffer[..length].to_vec()) {
                return upload.take_rejection().ok_or_else(|| explain(error));
            }
            upload_progress.add_sent(length as u64);
        }
        ensure!(offset == bytes, CHANGED);
        upload.finish().map_err(explain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_adds_up_the_files_and_ends_with_the_last_byte() {
        let upload_progress = UploadProgress::default();
        upload_progress.add_file(3 << 20);
        upload_progress.add_file((1 << 20) + 1);
        upload_progress.sent_bytes.store(4 << 20, Ordering::Relaxed);
        assert_eq!(upload_progress.describe(), "4 of 5 MiB sent");
        upload_progress.sent_bytes.fetch_add(1, Ordering::Relaxed);
        assert_eq!(upload_progress.describe(), "sent, waiting for the response");
    }
}
