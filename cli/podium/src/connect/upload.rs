//! Streaming upload of a file to the API.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::ensure;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, HeaderValue};
use podium_client::https::HttpResponse;

use super::Api;

/// Read buffer size.
const BUFFER_BYTES: usize = 256 * 1024;
const CHANGED: &str = "the file changed during the upload";
const INTERRUPTED: &str = "the upload was interrupted, so run the command again";

impl Api {
    /// Posts a file, which other threads may upload at the same time. The server can reject it, as for lack of space,
    /// before the body is sent. An HTTP error status is returned as a response. The request must be safe to repeat.
    pub(crate) fn upload(
        &self,
        path: &str,
        file: &File,
        timeout: Duration,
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
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut offset = 0;
        while let length @ 1.. = file.read_at(&mut buffer, offset)? {
            offset += length as u64;
            ensure!(offset <= bytes, CHANGED);
            upload.write(buffer[..length].to_vec()).map_err(explain)?;
        }
        ensure!(offset == bytes, CHANGED);
        upload.finish().map_err(explain)
    }
}
