//! Asking a time server (SNTPv4, RFC 4330): 48 bytes out, 48 bytes back, one reading of the time. What several servers'
//! readings come to is in [`selection`].
//!
//! Forty lines of format and a handful of sanity rules are less than any crate's surface. Nothing here reads a clock:
//! the caller says when the packet left and came back, and takes answers only from the address and port that it asked.

use std::time::Duration;

pub mod selection;

/// Between NTP's epoch (1900) and Unix's (1970).
const EPOCH_SECONDS: u64 = 2_208_988_800;
/// The length of a packet without extensions.
pub const PACKET_BYTES: usize = 48;
/// Where servers listen.
pub const PORT: u16 = 123;
/// A server that is further from a true clock is none. RFC 5905 has one second; servers of office networks say more of
/// themselves than that, and certificates do not mind.
const ROOT_DISTANCE_MAX: Duration = Duration::from_secs(5);

/// An answer that is not to be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SntpError {
    /// Too short, or no answer of a server.
    #[error("the packet is no answer of a time server")]
    Malformed,
    /// It does not belong to our question: forged or late.
    #[error("the answer belongs to another question")]
    Foreign,
    /// The server says that its own clock is not set, or asks to be left alone.
    #[error("the server's clock is not synchronised")]
    Unsynchronised,
}

/// What a server said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSample {
    /// Since 1970, at the moment when the answer arrived.
    pub time: Duration,
    /// How far from the truth that may be: half of the way there and back, and what the server says of itself.
    pub error: Duration,
}

/// A question: the packet, and the number that the answer must repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SntpRequest {
    /// A random number in the place of our time, which the server need not know.
    nonce: u64,
}

impl SntpRequest {
    /// A question with a random number.
    pub fn new(nonce: u64) -> Self {
        Self { nonce }
    }

    /// What to send to the server's port 123.
    pub fn packet(self) -> [u8; PACKET_BYTES] {
        let mut packet = [0; PACKET_BYTES];
        // No leap warning, version 4, mode client.
        let [first, ..] = &mut packet;
        *first = 0b00_100_011;
        packet.iter_mut().skip(40).zip(self.nonce.to_be_bytes()).for_each(|(to, from)| *to = from);
        packet
    }

    /// What the server said, `round_trip` after the question left.
    ///
    /// # Errors
    /// [`SntpError`]. After [`SntpError::Foreign`] the true answer may still come.
    pub fn answered(self, packet: &[u8], round_trip: Duration) -> Result<TimeSample, SntpError> {
        let [first, stratum, ..] = packet else { return Err(SntpError::Malformed) };
        let number = |at: usize| -> Result<u64, SntpError> {
            let bytes = packet
                .get(at..at + 8)
                .and_then(|bytes| bytes.try_into().ok())
                .ok_or(SntpError::Malformed)?;
            Ok(u64::from_be_bytes(bytes))
        };
        let (root, originate, receive, transmit) =
            (number(4)?, number(24)?, number(32)?, number(40)?);
        if originate != self.nonce {
            return Err(SntpError::Foreign);
        }
        let (leap, version, mode) = (first >> 6, first >> 3 & 0b111, first & 0b111);
        if mode != 4 || !matches!(version, 3 | 4) {
            return Err(SntpError::Malformed);
        }
        // The way to the true clock there and back, and how far that clock may have strayed.
        let distance = short(root >> 32) / 2 + short(root & u64::from(u32::MAX));
        let is_synchronised = leap != 3 && (1..=15).contains(stratum);
        if !is_synchronised || transmit == 0 || distance > ROOT_DISTANCE_MAX {
            return Err(SntpError::Unsynchronised);
        }
        // What the server took to think is no time on the wire.
        let thinking = since_epoch(transmit).saturating_sub(since_epoch(receive)).min(round_trip);
        let way = (round_trip - thinking) / 2;
        Ok(TimeSample { time: since_epoch(transmit) + way, error: distance + way })
    }
}

/// NTP's 16.16 seconds.
fn short(number: u64) -> Duration {
    Duration::from_nanos((number * 1_000_000_000) >> 16)
}

/// NTP's 32.32 seconds as a time since 1970. Counting began anew in 2036: small numbers are of that era.
fn since_epoch(timestamp: u64) -> Duration {
    let (seconds, fraction) = (timestamp >> 32, timestamp & u64::from(u32::MAX));
    let seconds = if seconds < 1 << 31 { seconds + (1 << 32) } else { seconds };
    let nanos = u32::try_from((fraction * 1_000_000_000) >> 32).unwrap_or_default();
    Duration::new(seconds.saturating_sub(EPOCH_SECONDS), nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(question: SntpRequest, receive: u64, transmit: u64) -> Vec<u8> {
        let mut packet = question.packet().to_vec();
        packet[0] = 0b00_100_100;
        packet[1] = 2;
        // A root delay of 20 ms, and a dispersion of 10 ms.
        packet[4..12].copy_from_slice(&[0, 0, 0x05, 0x1f, 0, 0, 0x02, 0x8f]);
        packet[24..32].copy_from_slice(&question.nonce.to_be_bytes());
        packet[32..40].copy_from_slice(&receive.to_be_bytes());
        packet[40..48].copy_from_slice(&transmit.to_be_bytes());
        packet
    }

    fn ntp(unix: f64) -> u64 {
        ((unix + EPOCH_SECONDS as f64) * 4_294_967_296.0) as u64
    }

    #[test]
    fn half_the_round_trip_is_added() {
        let question = SntpRequest::new(7);
        let packet = answer(question, ntp(1_700_000_000.0), ntp(1_700_000_000.1));
        let read = question.answered(&packet, Duration::from_millis(300)).expect("a good answer");
        let near = |a: Duration, b| a.abs_diff(Duration::from_millis(b)) < Duration::from_millis(1);
        assert!(near(read.time, 1_700_000_000_200), "{read:?}");
        assert!(near(read.error, 100 + 20), "{read:?}");
    }

    #[test]
    fn the_year_2040_is_understood() {
        let question = SntpRequest::new(7);
        let wrapped = (2_208_988_800u64 + 2_220_000_000 - (1 << 32)) << 32;
        let read = question
            .answered(&answer(question, wrapped, wrapped), Duration::ZERO)
            .expect("a good answer");
        assert_eq!(read.time.as_secs(), 2_220_000_000);
    }

    #[test]
    fn a_foreign_answer_is_refused() {
        let packet = answer(SntpRequest::new(7), ntp(1.7e9), ntp(1.7e9));
        assert_eq!(SntpRequest::new(8).answered(&packet, Duration::ZERO), Err(SntpError::Foreign));
    }

    #[test]
    fn a_server_that_cannot_be_right_is_refused() {
        use SntpError::{Malformed, Unsynchronised};
        let question = SntpRequest::new(7);
        let good = answer(question, ntp(1.7e9), ntp(1.7e9));
        let changed = |at: usize, byte: u8| {
            let mut packet = good.clone();
            packet[at] = byte;
            question.answered(&packet, Duration::ZERO).err()
        };
        assert_eq!(changed(0, 0b00_100_100), None);
        assert_eq!(changed(0, 0b00_011_100), None, "version 3");
        assert_eq!(changed(0, 0b00_001_100), Some(Malformed), "version 1");
        assert_eq!(changed(0, 0b00_100_011), Some(Malformed), "a client");
        assert_eq!(changed(0, 0b00_100_101), Some(Malformed), "a broadcast");
        assert_eq!(changed(0, 0b11_100_100), Some(Unsynchronised), "its clock is not set");
        assert_eq!(changed(1, 0), Some(Unsynchronised), "a kiss of death");
        assert_eq!(changed(1, 16), Some(Unsynchronised));
        assert_eq!(changed(5, 11), Some(Unsynchronised), "eleven seconds to the true clock");
        assert_eq!(changed(9, 6), Some(Unsynchronised), "strayed by six seconds");
        let mut silent = good.clone();
        silent[40..].fill(0);
        assert_eq!(question.answered(&silent, Duration::ZERO), Err(Unsynchronised));
        assert_eq!(question.answered(&good[..47], Duration::ZERO), Err(Malformed));
    }
}
