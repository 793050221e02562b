//! SNTP client thread (the counterpart of systemd-timesyncd): queries its [`Source`] and reports clock offsets. PID 1
//! sets the clock.
//!
//! One server is polled about every minute, round-robin, because a paused VM resumes with all its clocks behind and
//! cannot detect that locally. Only if that server reports an offset are the others queried, and [`selection`] decides.
//! After a clock jump, polling is more frequent for a while.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use podium_link::sntp::selection::{self, SERVERS, ServerSample, Verdict};
use podium_link::sntp::{PACKET_BYTES, PORT, SntpError, SntpRequest};

use super::Report;
use super::child::report;
use crate::settings::clock::monotonic;

mod source;

pub(super) use source::{Source, hypervisor_clock};

/// NTP's usual minimum poll interval (RFC 5905: 2⁶ s). It costs 76 bytes a minute and bounds how long the clock can be
/// wrong.
const INTERVAL: Duration = Duration::from_secs(64);
/// Initial retry delay after a failure or a clock step. Starts short, since the network may just be coming up, and then
/// backs off.
const RETRY_MIN: Duration = Duration::from_secs(2);
/// A larger step counts as a jump: the machine was paused or the servers were wrong. Either may recur and affects
/// certificate validation, so a burst of polls follows.
const JUMP: Duration = Duration::from_secs(60);
/// First delay of a burst. Delays double, so a burst costs eight extra queries if the clock stays correct.
const BURST: Duration = Duration::from_millis(250);
/// A smaller change of the boot time is the delay between reading the two clocks.
const STEP_MIN: Duration = Duration::from_millis(10);
/// A slower response is too imprecise to use.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Polls the time source last received on the channel and reports the results to PID 1, until the channel closes. A
/// failed poll is retried with exponential backoff, and polling is faster after a clock jump.
pub(super) fn follow(sources: &Receiver<Source>) {
    let mut source = Source::None;
    let mut retry_delay = RETRY_MIN;
    let mut wait = INTERVAL;
    let mut last_outcome: Option<Outcome> = None;
    let mut burst = Burst { booted_at: booted_at(), wait: INTERVAL };
    for round in 0.. {
        // Messages that queued up during a slow poll cause only one more.
        let latest = |first| sources.try_iter().last().unwrap_or(first);
        match sources.recv_timeout(wait).map(latest) {
            Ok(new) if new == source => {}
            Ok(new) => {
                source = new;
                retry_delay = RETRY_MIN;
                last_outcome = None;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        wait = INTERVAL;
        let asked_at = monotonic();
        let booted_before = booted_at();
        let outcome = match &source {
            Source::None => continue,
            Source::Servers(names) => poll_servers(rotated(addresses(names), round), query),
            Source::Hypervisor(device) => poll_hypervisor(device),
        };
        let outcome = outcome.discard_dispute_after(booted_at().abs_diff(booted_before));
        if let Some(message) = outcome.report(last_outcome.as_ref(), asked_at) {
            report(&message);
        }
        if matches!(outcome, Outcome::InSync(_) | Outcome::Hypervisor { .. }) {
            retry_delay = RETRY_MIN;
        } else {
            wait = retry_delay;
            retry_delay = retry_delay.saturating_mul(2).min(INTERVAL);
        }
        wait = wait.min(burst.wait(booted_at()));
        last_outcome = Some(outcome);
    }
}

/// Schedule of faster polling after a clock jump.
struct Burst {
    /// Wall-clock boot time as of the last poll.
    booted_at: Duration,
    wait: Duration,
}

impl Burst {
    /// Returns the maximum delay until the next poll. Only an actual clock change starts a burst, regardless of server
    /// responses.
    fn wait(&mut self, booted_at: Duration) -> Duration {
        let has_jumped =
            std::mem::replace(&mut self.booted_at, booted_at).abs_diff(booted_at) > JUMP;
        self.wait = if has_jumped { BURST } else { self.wait.saturating_mul(2).min(INTERVAL) };
        self.wait
    }
}

/// Returns the wall-clock boot time, which changes only when the clock is set.
fn booted_at() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(monotonic())
}

/// Result of one polling round.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    /// The clock is within tolerance.
    InSync(ServerSample),
    /// The clock is out of tolerance.
    Off(ServerSample),
    /// The hypervisor's clock was read.
    Hypervisor { offset_milliseconds: i64 },
    /// No majority of servers agrees.
    Disputed(Vec<ServerSample>),
    /// No server responded.
    NoResponse,
}

impl Outcome {
    /// PID 1 may step the clock during a round. The samples before and after that differ although the servers agree.
    fn discard_dispute_after(self, step: Duration) -> Self {
        match self {
            Self::Disputed(_) if step >= STEP_MIN => Self::NoResponse,
            other => other,
        }
    }

    /// Returns the report for PID 1, if one is needed given the previous round's result.
    fn report(&self, last: Option<&Self>, asked_at: Duration) -> Option<Report> {
        match self {
            Self::Off(answer) => Some(time_report(answer, asked_at)),
            Self::InSync(answer) => {
                // An offset within the error bound is noise.
                let is_noise =
                    answer.offset_milliseconds.unsigned_abs() <= answer.error_milliseconds;
                let offset_milliseconds = if is_noise { 0 } else { answer.offset_milliseconds };
                Some(time_report(&ServerSample { offset_milliseconds, ..*answer }, asked_at))
            }
            &Self::Hypervisor { offset_milliseconds } => {
                Some(Report::Time { server: None, offset_milliseconds, asked_at })
            }
            Self::Disputed(answers) if !matches!(last, Some(Self::Disputed(_))) => {
                let descriptions = answers.iter().map(|answer| {
                    format!("{} says {} ms", answer.server, answer.offset_milliseconds)
                });
                let descriptions: Vec<String> = descriptions.collect();
                Some(Report::Warning(format!(
                    "the time servers disagree on the clock offset, so the clock was not changed: {}",
                    descriptions.join(", ")
                )))
            }
            Self::Disputed(_) | Self::NoResponse => None,
        }
    }
}

fn time_report(answer: &ServerSample, asked_at: Duration) -> Report {
    let ServerSample { server, offset_milliseconds, .. } = *answer;
    Report::Time { server: Some(server), offset_milliseconds, asked_at }
}

/// Uses the largest of three offsets, because a delay between reading the two clocks can only lower the result.
fn poll_hypervisor(device: &Path) -> Outcome {
    let offset = (0..3).filter_map(|_| source::read_clock(device).ok().map(offset_to)).max();
    offset.map_or(Outcome::NoResponse, |offset_milliseconds| Outcome::Hypervisor {
        offset_milliseconds,
    })
}

/// Returns the milliseconds by which the wall clock is behind this Unix time.
fn offset_to(time: Duration) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    milliseconds(time).saturating_sub(milliseconds(now))
}

fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// Queries one server and, if the clock appears to be off, further ones up to [`SERVERS`].
fn poll_servers(
    servers: Vec<SocketAddr>,
    mut query: impl FnMut(SocketAddr) -> io::Result<ServerSample>,
) -> Outcome {
    let mut answers: Vec<ServerSample> = Vec::new();
    for server in servers {
        let Ok(answer) = query(server) else { continue };
        if answers.is_empty() && answer.is_tolerable() {
            return Outcome::InSync(answer);
        }
        answers.push(answer);
        if answers.len() == SERVERS {
            break;
        }
    }
    loop {
        match selection::select(&answers) {
            Verdict::Follow(answer) if answer.is_tolerable() => return Outcome::InSync(answer),
            Verdict::Follow(answer) => return Outcome::Off(answer),
            Verdict::AskAgain(server) => match query(SocketAddr::new(server, PORT)) {
                Ok(answer) => answers.push(answer),
                Err(_) => return Outcome::NoResponse,
            },
            Verdict::Disagreement if answers.is_empty() => return Outcome::NoResponse,
            Verdict::Disagreement => return Outcome::Disputed(answers),
        }
    }
}

/// Resolves the servers to unique addresses: the first address of each name, then the second, and so on.
fn addresses(names: &[String]) -> Vec<SocketAddr> {
    let resolved = names.iter().filter_map(|name| (name.as_str(), PORT).to_socket_addrs().ok());
    let mut ranked: Vec<(usize, SocketAddr)> = resolved.flat_map(Iterator::enumerate).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut seen = std::collections::BTreeSet::new();
    let addresses = ranked.into_iter().map(|(_, address)| address);
    addresses.filter(|address| seen.insert(*address)).collect()
}

/// Rotates the server list for round-robin polling.
fn rotated(mut servers: Vec<SocketAddr>, turn: usize) -> Vec<SocketAddr> {
    let first = turn.checked_rem(servers.len()).unwrap_or_default();
    servers.rotate_left(first);
    servers
}

/// Queries one server. Accepts responses only from its address and port.
fn query(server: SocketAddr) -> io::Result<ServerSample> {
    let any: SocketAddr = if server.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(server)?;
    let mut nonce = [0u8; 8];
    rustix::rand::getrandom(&mut nonce, rustix::rand::GetRandomFlags::empty())?;
    let request = SntpRequest::new(u64::from_le_bytes(nonce));
    let sent = Instant::now();
    socket.send(&request.packet())?;
    let reading = loop {
        let left = RESPONSE_TIMEOUT.saturating_sub(sent.elapsed());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(left))?;
        let mut packet = [0u8; PACKET_BYTES];
        let length = socket.recv(&mut packet)?;
        match request.parse_reply(packet.get(..length).unwrap_or_default(), sent.elapsed()) {
            // Ignore a spoofed response and keep waiting for the real one.
            Err(SntpError::Foreign) => {}
            answered => break answered.map_err(io::Error::other)?,
        }
    };
    Ok(ServerSample {
        server: server.ip(),
        offset_milliseconds: offset_to(reading.time),
        error_milliseconds: milliseconds(reading.error).unsigned_abs(),
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    const DAY: i64 = 86_400_000;

    fn server(last: u8) -> SocketAddr {
        ([10, 0, 0, last], PORT).into()
    }

    /// Polls mock servers with these offsets (`None` for no response). Also returns which were queried.
    fn round(offsets: &[Option<i64>]) -> (Outcome, Vec<u8>) {
        let servers = (0..).zip(offsets).map(|(last, _)| server(last)).collect();
        let mut asked = Vec::new();
        let outcome = poll_servers(servers, |address| {
            let IpAddr::V4(ip) = address.ip() else { panic!("an IPv4 address") };
            let last = ip.octets()[3];
            asked.push(last);
            let offset = offsets[usize::from(last)].ok_or(io::ErrorKind::TimedOut)?;
            Ok(answer(last, offset))
        });
        (outcome, asked)
    }

    fn answer(last: u8, offset_milliseconds: i64) -> ServerSample {
        ServerSample { server: server(last).ip(), offset_milliseconds, error_milliseconds: 10 }
    }

    #[test]
    fn accurate_clock_needs_one_query() {
        assert_eq!(round(&[Some(5), Some(0), Some(0)]), (Outcome::InSync(answer(0, 5)), vec![0]));
        assert_eq!(round(&[None, Some(5)]), (Outcome::InSync(answer(1, 5)), vec![0, 1]));
        assert_eq!(round(&[None, None]), (Outcome::NoResponse, vec![0, 1]));
    }

    #[test]
    fn apparent_offset_is_checked_with_three_servers() {
        let (outcome, asked) = round(&[Some(DAY), Some(0), None, Some(3), Some(0)]);
        assert_eq!((outcome, asked), (Outcome::InSync(answer(1, 0)), vec![0, 1, 2, 3]));
        let (outcome, _) = round(&[Some(DAY), Some(DAY + 4), Some(0)]);
        assert_eq!(outcome, Outcome::Off(answer(0, DAY)));
        let (outcome, _) = round(&[Some(-DAY), Some(0)]);
        assert!(matches!(outcome, Outcome::Disputed(_)), "{outcome:?}");
    }

    #[test]
    fn single_server_is_requeried_before_stepping_clock() {
        assert_eq!(round(&[Some(-DAY)]), (Outcome::Off(answer(0, -DAY)), vec![0, 0, 0]));
    }

    #[test]
    fn offsets_are_reported_without_noise_and_disputes_only_once() {
        const AT: Duration = Duration::from_secs(7);
        let (right, off) = (Outcome::InSync(answer(0, 0)), Outcome::Off(answer(0, DAY)));
        assert_eq!(right.report(None, AT), Some(time_report(&answer(0, 0), AT)));
        for (measured, reported) in [(-10, 0), (-11, -11)] {
            let report = Outcome::InSync(answer(0, measured)).report(Some(&right), AT);
            assert_eq!(report, Some(time_report(&answer(0, reported), AT)));
        }
        assert_eq!(off.report(Some(&off), AT), Some(time_report(&answer(0, DAY), AT)));
        let disputed = Outcome::Disputed(vec![answer(0, DAY), answer(1, 0)]);
        assert!(matches!(disputed.report(Some(&right), AT), Some(Report::Warning(_))));
        assert_eq!(disputed.report(Some(&disputed), AT), None);
    }

    #[test]
    fn clock_jump_starts_finite_polling_burst() {
        let mut burst = Burst { booted_at: Duration::ZERO, wait: INTERVAL };
        assert_eq!(burst.wait(JUMP), INTERVAL);
        for booted_at in [JUMP * 9, JUMP] {
            assert_eq!((0..100).take_while(|_| burst.wait(booted_at) < INTERVAL).count(), 8);
        }
    }

    #[test]
    fn servers_are_deduplicated_and_rotated() {
        let names = ["10.0.0.1", "10.0.0.2", "10.0.0.1"].map(str::to_owned);
        let all = addresses(&names);
        assert_eq!(all, [server(1), server(2)]);
        assert_eq!(rotated(all, 3), [server(2), server(1)]);
        assert_eq!(rotated(Vec::new(), 3), []);
    }

    #[test]
    fn spoofed_response_is_ignored() {
        let server = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let address = server.local_addr().expect("its address");
        let serving = std::thread::spawn(move || {
            let mut packet = [0; PACKET_BYTES];
            let (_, client) = server.recv_from(&mut packet).expect("a question");
            let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
            // An hour ahead, in NTP's seconds since 1900.
            let seconds = (now.as_secs() + 3600 + 2_208_988_800) << 32;
            let mut answer = [0; PACKET_BYTES];
            answer[..2].copy_from_slice(&[0b00_100_100, 1]);
            answer[32..40].copy_from_slice(&seconds.to_be_bytes());
            answer[40..].copy_from_slice(&seconds.to_be_bytes());
            server.send_to(&answer, client).expect("a forged answer");
            answer[24..32].copy_from_slice(&packet[40..]);
            server.send_to(&answer, client).expect("the answer");
        });
        let answer = query(address).expect("an answer");
        serving.join().expect("the server");
        assert!((3_598_000..=3_602_000).contains(&answer.offset_milliseconds), "{answer:?}");
    }

    #[test]
    fn step_of_the_clock_during_a_round_is_no_dispute() {
        let server = [192, 0, 2, 1].into();
        let sample = |offset_milliseconds| ServerSample {
            server,
            offset_milliseconds,
            error_milliseconds: 1,
        };
        let dispute = Outcome::Disputed([348, 333, -1].map(sample).to_vec());
        let after = |milliseconds| {
            dispute.clone().discard_dispute_after(Duration::from_millis(milliseconds))
        };
        assert_eq!(after(347), Outcome::NoResponse);
        assert_eq!(after(1), dispute);
    }
}
