//! The clock thread: asks time servers and reports when the clock is off. PID 1 sets it.
//!
//! One server is asked each minute, and each time another: a virtual machine that stood still wakes with all its clocks
//! behind, and nothing in it can tell. Only when that server says that the clock is off are the others asked too, and
//! [`selection`] judges. A clock that has jumped is watched closely for a while.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use podium_link::sntp::selection::{self, SERVERS, ServerSample, Verdict};
use podium_link::sntp::{PACKET_BYTES, PORT, SntpError, SntpRequest};

use super::Report;
use super::child::report;
use crate::settings::clock::monotonic;

/// NTP's own shortest usual interval (RFC 5905: 2⁶ s): 76 bytes a minute, and a clock is never wrong for much longer.
const INTERVAL: Duration = Duration::from_secs(64);
/// After a failure, and after a step, which should have made the clock right: soon at first, since the network may just be
/// coming up, then less and less often.
const RETRY_MIN: Duration = Duration::from_secs(2);
/// A clock that was moved by more has jumped: its machine stood still, or its servers were wrong. Either may go on, and dates of
/// certificates hang on it, so the next rounds come as a burst.
const JUMP: Duration = Duration::from_secs(60);
/// The first wait of that burst. Each is twice the one before, so a clock that stays right costs its servers eight questions more.
const BURST: Duration = Duration::from_millis(250);
/// An answer that took longer tells little about the time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Follows the servers that come through the channel; ends when it closes.
pub(super) fn follow(servers: &Receiver<Vec<String>>) {
    let mut current: Vec<String> = Vec::new();
    let (mut retry, mut wait) = (RETRY_MIN, INTERVAL);
    let mut last: Option<Outcome> = None;
    let mut burst = Burst { booted_at: booted_at(), wait: INTERVAL };
    for turn in 0.. {
        match servers.recv_timeout(wait) {
            Ok(new) if new == current => {}
            Ok(new) => {
                (current, retry, last) = (new, RETRY_MIN, None);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        wait = INTERVAL;
        if current.is_empty() {
            continue;
        }
        let asked_at = monotonic();
        let outcome = ask(in_turn(addresses(&current), turn), query);
        if let Some(news) = outcome.report(last.as_ref(), asked_at) {
            report(&news);
        }
        if matches!(outcome, Outcome::Right(_)) {
            retry = RETRY_MIN;
        } else {
            wait = retry;
            retry = retry.saturating_mul(2).min(INTERVAL);
        }
        wait = wait.min(burst.wait(booted_at()));
        last = Some(outcome);
    }
}

/// What follows a jump of the clock.
struct Burst {
    /// At the last round.
    booted_at: Duration,
    wait: Duration,
}

impl Burst {
    /// How long until the next round, at most. Only a clock that has really moved begins a burst, whatever servers say.
    fn wait(&mut self, booted_at: Duration) -> Duration {
        let has_jumped =
            std::mem::replace(&mut self.booted_at, booted_at).abs_diff(booted_at) > JUMP;
        self.wait = if has_jumped { BURST } else { self.wait.saturating_mul(2).min(INTERVAL) };
        self.wait
    }
}

/// When the machine has booted, by its clock: that changes when the clock is set, and only then.
fn booted_at() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(monotonic())
}

/// What a round of questions came to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    /// The clock is as good as right.
    Right(ServerSample),
    /// The clock has to be moved.
    Off(ServerSample),
    /// Most servers do not agree.
    Disputed(Vec<ServerSample>),
    /// Nobody answered.
    Silence,
}

impl Outcome {
    /// What PID 1 has to hear, after what the round before came to.
    fn report(&self, last: Option<&Self>, asked_at: Duration) -> Option<Report> {
        match self {
            Self::Off(answer) => Some(time(answer, asked_at)),
            // Once: that there is a server tells what the clock is worth.
            Self::Right(answer) => (!matches!(last, Some(Self::Right(_) | Self::Off(_))))
                .then(|| time(answer, asked_at)),
            Self::Disputed(answers) if !matches!(last, Some(Self::Disputed(_))) => {
                let said = answers.iter().map(|answer| {
                    format!("{} says {} ms", answer.server, answer.offset_milliseconds)
                });
                let said: Vec<String> = said.collect();
                Some(Report::Warning(format!(
                    "the time servers disagree by how much the clock is off, so it stays: {}",
                    said.join(", ")
                )))
            }
            Self::Disputed(_) | Self::Silence => None,
        }
    }
}

fn time(answer: &ServerSample, asked_at: Duration) -> Report {
    let ServerSample { server, offset_milliseconds, .. } = *answer;
    Report::Time { server, offset_milliseconds, asked_at }
}

/// Asks one server, and if the clock seems off as many as there are, up to [`SERVERS`].
fn ask(
    servers: Vec<SocketAddr>,
    mut query: impl FnMut(SocketAddr) -> io::Result<ServerSample>,
) -> Outcome {
    let mut answers: Vec<ServerSample> = Vec::new();
    for server in servers {
        let Ok(answer) = query(server) else { continue };
        if answers.is_empty() && answer.is_tolerable() {
            return Outcome::Right(answer);
        }
        answers.push(answer);
        if answers.len() == SERVERS {
            break;
        }
    }
    loop {
        match selection::judge(&answers) {
            Verdict::Follow(answer) if answer.is_tolerable() => return Outcome::Right(answer),
            Verdict::Follow(answer) => return Outcome::Off(answer),
            Verdict::AskAgain(server) => match query(SocketAddr::new(server, PORT)) {
                Ok(answer) => answers.push(answer),
                Err(_) => return Outcome::Silence,
            },
            Verdict::Disagreement if answers.is_empty() => return Outcome::Silence,
            Verdict::Disagreement => return Outcome::Disputed(answers),
        }
    }
}

/// Every address of these servers once: the first ones of all names, then the second ones, and so on.
fn addresses(names: &[String]) -> Vec<SocketAddr> {
    let resolved = names.iter().filter_map(|name| (name.as_str(), PORT).to_socket_addrs().ok());
    let mut ranked: Vec<(usize, SocketAddr)> = resolved.flat_map(Iterator::enumerate).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut seen = std::collections::BTreeSet::new();
    let all = ranked.into_iter().map(|(_, address)| address);
    all.filter(|address| seen.insert(*address)).collect()
}

/// The same servers, beginning with another one at each turn.
fn in_turn(mut servers: Vec<SocketAddr>, turn: usize) -> Vec<SocketAddr> {
    let first = turn.checked_rem(servers.len()).unwrap_or_default();
    servers.rotate_left(first);
    servers
}

/// What one server says. Only what comes from its address and port is looked at.
fn query(server: SocketAddr) -> io::Result<ServerSample> {
    let any: SocketAddr = if server.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(server)?;
    let mut nonce = [0u8; 8];
    rustix::rand::getrandom(&mut nonce, rustix::rand::GetRandomFlags::empty())?;
    let question = SntpRequest::new(u64::from_le_bytes(nonce));
    let sent = Instant::now();
    socket.send(&question.packet())?;
    let reading = loop {
        let left = ANSWER_TIMEOUT.saturating_sub(sent.elapsed());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(left))?;
        let mut packet = [0u8; PACKET_BYTES];
        let length = socket.recv(&mut packet)?;
        match question.answered(packet.get(..length).unwrap_or_default(), sent.elapsed()) {
            // Somebody guesses; the server's own answer is still to come.
            Err(SntpError::Foreign) => {}
            answered => break answered.map_err(io::Error::other)?,
        }
    };
    let ours = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let milliseconds = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    Ok(ServerSample {
        server: server.ip(),
        offset_milliseconds: milliseconds(reading.time).saturating_sub(milliseconds(ours)),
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

    /// Asks servers that say these offsets, none meaning silence; gives who was asked, too.
    fn round(offsets: &[Option<i64>]) -> (Outcome, Vec<u8>) {
        let servers = (0..).zip(offsets).map(|(last, _)| server(last)).collect();
        let mut asked = Vec::new();
        let outcome = ask(servers, |address| {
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
    fn a_right_clock_costs_one_question() {
        assert_eq!(round(&[Some(5), Some(0), Some(0)]), (Outcome::Right(answer(0, 5)), vec![0]));
        assert_eq!(round(&[None, Some(5)]), (Outcome::Right(answer(1, 5)), vec![0, 1]));
        assert_eq!(round(&[None, None]), (Outcome::Silence, vec![0, 1]));
    }

    #[test]
    fn a_clock_that_seems_off_is_put_to_three() {
        let (outcome, asked) = round(&[Some(DAY), Some(0), None, Some(3), Some(0)]);
        assert_eq!((outcome, asked), (Outcome::Right(answer(1, 0)), vec![0, 1, 2, 3]));
        let (outcome, _) = round(&[Some(DAY), Some(DAY + 4), Some(0)]);
        assert_eq!(outcome, Outcome::Off(answer(0, DAY)));
        let (outcome, _) = round(&[Some(-DAY), Some(0)]);
        assert!(matches!(outcome, Outcome::Disputed(_)), "{outcome:?}");
    }

    #[test]
    fn one_server_is_asked_again_before_the_clock_moves() {
        assert_eq!(round(&[Some(-DAY)]), (Outcome::Off(answer(0, -DAY)), vec![0, 0, 0]));
    }

    #[test]
    fn pid_1_hears_of_steps_and_once_that_there_is_a_server() {
        const AT: Duration = Duration::from_secs(7);
        let (right, off) = (Outcome::Right(answer(0, 0)), Outcome::Off(answer(0, DAY)));
        assert_eq!(right.report(None, AT), Some(time(&answer(0, 0), AT)));
        assert_eq!(right.report(Some(&right), AT), None);
        assert_eq!(off.report(Some(&off), AT), Some(time(&answer(0, DAY), AT)));
        let disputed = Outcome::Disputed(vec![answer(0, DAY), answer(1, 0)]);
        assert!(matches!(disputed.report(Some(&right), AT), Some(Report::Warning(_))));
        assert_eq!(disputed.report(Some(&disputed), AT), None);
    }

    #[test]
    fn a_jump_of_the_clock_begins_a_burst_that_ends() {
        let mut burst = Burst { booted_at: Duration::ZERO, wait: INTERVAL };
        assert_eq!(burst.wait(JUMP), INTERVAL);
        for booted_at in [JUMP * 9, JUMP] {
            assert_eq!((0..100).take_while(|_| burst.wait(booted_at) < INTERVAL).count(), 8);
        }
    }

    #[test]
    fn every_server_has_its_turn_and_none_is_asked_twice() {
        let names = ["10.0.0.1", "10.0.0.2", "10.0.0.1"].map(str::to_owned);
        let all = addresses(&names);
        assert_eq!(all, [server(1), server(2)]);
        assert_eq!(in_turn(all, 3), [server(2), server(1)]);
        assert_eq!(in_turn(Vec::new(), 3), []);
    }

    #[test]
    fn a_forged_answer_is_passed_over_for_the_true_one() {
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
}
