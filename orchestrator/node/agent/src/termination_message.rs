//! Container termination messages (`terminationMessagePath` and `terminationMessagePolicy`).

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use podium_types::k8s::api::core::v1::Container;

use crate::logs::entry;

/// Maximum size of a termination message in a status, as in the kubelet.
const MESSAGE_BYTES_MAX: u64 = 4096;

/// Maximum log tail used as a fallback message, as in the kubelet: 80 lines or 2 KiB.
const LOG_BYTES_MAX: usize = 2048;
const LOG_LINES_MAX: usize = 80;

/// Reads an instance's termination message, or the log tail if the container's policy allows.
pub(crate) fn message(
    container: &Container,
    file: &Path,
    log: &Path,
    failed: bool,
) -> Option<String> {
    let written = read_tail(file, MESSAGE_BYTES_MAX);
    let written = written
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .filter(|text| !text.is_empty());
    let fall_back =
        container.termination_message_policy.as_deref() == Some("FallbackToLogsOnError");
    match written {
        Some(text) => Some(text),
        None if fall_back && failed => end_of_log(log).filter(|text| !text.is_empty()),
        None => None,
    }
}

/// Reads the end of a file, where a program reports its final error.
fn read_tail(path: &Path, bytes_max: u64) -> Option<Vec<u8>> {
    let mut file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes_max))).ok()?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns the text of the log's last lines. Reads eight times the size limit, to allow for each entry's timestamp and
/// stream prefix.
fn end_of_log(log: &Path) -> Option<String> {
    let bytes = read_tail(log, u64::try_from(LOG_BYTES_MAX * 8).unwrap_or(u64::MAX))?;
    let entries: Vec<_> =
        bytes.split_inclusive(|byte| *byte == b'\n').filter_map(entry::Entry::parse).collect();
    let mut text = Vec::new();
    let skipped = entries.len().saturating_sub(LOG_LINES_MAX);
    for entry in entries.iter().skip(skipped) {
        text.extend_from_slice(entry.text);
        if !entry.partial {
            text.push(b'\n');
        }
    }
    let excess = text.len().saturating_sub(LOG_BYTES_MAX);
    Some(String::from_utf8_lossy(text.get(excess..).unwrap_or_default()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::message;
    use podium_types::k8s::api::core::v1::Container;
    use std::fs;

    #[test]
    fn termination_message_falls_back_to_log_only_on_failure() {
        let dir = tempfile::tempdir().expect("a folder");
        let (file, log) = (dir.path().join("message"), dir.path().join("0.log"));
        fs::write(&log, "2026-11-21T10:00:00.0Z stdout F one\n2026-11-21T10:00:00.1Z stderr P two\n2026-11-21T10:00:00.2Z stderr F !\n")
            .expect("a log");
        let mut container = Container::default();
        assert_eq!(message(&container, &file, &log, true), None);
        container.termination_message_policy = Some("FallbackToLogsOnError".to_owned());
        assert_eq!(message(&container, &file, &log, true).as_deref(), Some("one\ntwo!\n"));
        assert_eq!(message(&container, &file, &log, false), None);
        fs::write(&file, "x".repeat(5000) + "FATAL").expect("a message");
        assert_eq!(message(&container, &file, &log, true), Some("x".repeat(4091) + "FATAL"));
    }
}
