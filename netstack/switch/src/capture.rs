//! Packet capture on the virtual switch, with pcap output.
//!
//! Frames are captured on egress, after link faults; a flooded frame appears once per output port. Above the size limit
//! frames are only counted, so a test that asserts a frame's absence must also check [`Capture::missed`].

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use podium_std_ext::MutexExt as _;

use crate::fabric::{Delivery, PortId};

/// The capture size limit: twenty seconds of full load on emulated machines, or an hour of an idle cluster.
const BYTES_MAX: usize = 256 << 20;
/// libpcap's file header for nanosecond times, little endian (draft-ietf-opsawg-pcap, 4).
const PCAP_MAGIC: u32 = 0xa1b2_3c4d;
const PCAP_SNAP_BYTES: u32 = 256 << 10;
const PCAP_ETHERNET: u32 = 1;

/// A frame that crossed a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapturedFrame {
    /// The time at which the frame left the switch.
    pub at: SystemTime,
    /// The ingress port.
    pub from: PortId,
    /// The egress port.
    pub to: PortId,
    pub frame: Vec<u8>,
}

#[derive(Debug, Default)]
struct CaptureBuffer {
    frames: Vec<CapturedFrame>,
    bytes: usize,
    missed: u64,
}

/// A running packet capture. Dropping it stops the capture.
#[derive(Debug)]
pub struct Capture(Arc<Mutex<CaptureBuffer>>);

impl Capture {
    /// The frames so far, in the order in which they left the switch.
    #[must_use]
    pub fn frames(&self) -> Vec<CapturedFrame> {
        lock(&self.0).frames.clone()
    }

    /// The number of frames discarded at the size limit.
    #[must_use]
    pub fn missed(&self) -> u64 {
        lock(&self.0).missed
    }

    /// The frames that contain `marker` in plaintext.
    #[must_use]
    pub fn with(&self, marker: &[u8]) -> Vec<CapturedFrame> {
        let has_marker = |captured: &&CapturedFrame| {
            captured.frame.windows(marker.len().max(1)).any(|window| window == marker)
        };
        lock(&self.0).frames.iter().filter(has_marker).cloned().collect()
    }

    /// Writes the capture as a pcap file for tcpdump and Wireshark.
    pub fn write_pcap(&self, out: &mut impl Write) -> io::Result<()> {
        let mut header = Vec::with_capacity(24);
        header.extend_from_slice(&PCAP_MAGIC.to_le_bytes());
        header.extend_from_slice(&2u16.to_le_bytes());
        header.extend_from_slice(&4u16.to_le_bytes());
        header.extend_from_slice(&[0; 8]);
        header.extend_from_slice(&PCAP_SNAP_BYTES.to_le_bytes());
        header.extend_from_slice(&PCAP_ETHERNET.to_le_bytes());
        out.write_all(&header)?;
        for captured in self.frames() {
            let since_epoch =
                captured.at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let seconds = u32::try_from(since_epoch.as_secs()).unwrap_or(u32::MAX);
            let length = u32::try_from(captured.frame.len()).unwrap_or(u32::MAX);
            for field in [seconds, since_epoch.subsec_nanos(), length, length] {
                out.write_all(&field.to_le_bytes())?;
            }
            out.write_all(&captured.frame)?;
        }
        Ok(())
    }
}

/// The switch's side of a [`Capture`].
#[derive(Debug)]
pub(crate) struct Recorder {
    between: BTreeSet<PortId>,
    started: SystemTime,
    recorded: Arc<Mutex<CaptureBuffer>>,
}

impl Recorder {
    /// Records traffic between any two ports in `between`. Timestamps are relative to `started`.
    pub(crate) fn new(between: BTreeSet<PortId>, started: SystemTime) -> (Self, Capture) {
        let recorded = Arc::new(Mutex::new(CaptureBuffer::default()));
        let capture = Capture(Arc::clone(&recorded));
        (Self { between, started, recorded }, capture)
    }

    /// Returns `false` once the [`Capture`] has been dropped.
    pub(crate) fn is_wanted(&self) -> bool {
        Arc::strong_count(&self.recorded) > 1
    }

    pub(crate) fn record(&self, now: Duration, delivery: &Delivery) {
        if !self.between.contains(&delivery.from) || !self.between.contains(&delivery.to) {
            return;
        }
        let mut recorded = lock(&self.recorded);
        if recorded.bytes + delivery.frame.len() > BYTES_MAX {
            recorded.missed += 1;
            return;
        }
        recorded.bytes += delivery.frame.len();
        recorded.frames.push(CapturedFrame {
            at: self.started + now,
            from: delivery.from,
            to: delivery.to,
            frame: delivery.frame.clone(),
        });
    }
}

/// Locks and ignores poisoning, because readers modify nothing.
fn lock(recorded: &Mutex<CaptureBuffer>) -> MutexGuard<'_, CaptureBuffer> {
    recorded.lock_unpoisoned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(from: usize, to: usize, bytes: &[u8]) -> Delivery {
        Delivery { from: PortId(from), to: PortId(to), frame: bytes.to_vec() }
    }

    fn recorder() -> (Recorder, Capture) {
        Recorder::new([PortId(0), PortId(1)].into(), SystemTime::UNIX_EPOCH)
    }

    #[test]
    fn capture_is_limited_to_the_selected_ports() {
        let (recorder, capture) = recorder();
        recorder.record(Duration::ZERO, &delivery(0, 1, b"a secret"));
        recorder.record(Duration::ZERO, &delivery(0, 2, b"a secret"));
        recorder.record(Duration::ZERO, &delivery(1, 0, b"nothing"));
        assert_eq!(capture.frames().len(), 2);
        assert_eq!(capture.with(b"secret").len(), 1);
        assert!(capture.with(b"Secret").is_empty());
    }

    #[test]
    fn overflow_frames_are_counted() {
        let (recorder, capture) = recorder();
        let large = vec![0; BYTES_MAX];
        recorder.record(Duration::ZERO, &delivery(0, 1, &large));
        recorder.record(Duration::ZERO, &delivery(0, 1, b"x"));
        assert_eq!((capture.frames().len(), capture.missed()), (1, 1));
    }

    #[test]
    fn a_dropped_capture_ends() {
        let (recorder, capture) = recorder();
        assert!(recorder.is_wanted());
        drop(capture);
        assert!(!recorder.is_wanted());
    }

    #[test]
    fn pcap_has_file_and_record_headers() {
        let (recorder, capture) = recorder();
        recorder.record(Duration::new(3, 7), &delivery(0, 1, b"frame"));
        let mut file = Vec::new();
        capture.write_pcap(&mut file).expect("a vector takes all");
        assert_eq!(file.len(), 24 + 16 + 5);
        assert_eq!(file[..4], [0x4d, 0x3c, 0xb2, 0xa1]);
        assert_eq!(file[20..24], [1, 0, 0, 0]);
        assert_eq!(file[24..32], [3, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(file[40..], *b"frame");
    }
}
