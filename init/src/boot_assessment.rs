//! Whether a version stays: a pure state machine that hears how the node is.
//!
//! ```text
//!  lacking ◄──────────► serving ── for STEADY ──► Bless
//!     │  ▲
//!     │  └── leaderless: LIMIT stands still
//!     └── LIMIT gone, and there is a version to fall back to ──► GiveUp: the machine reboots, which costs a try
//! ```

use std::time::Duration;

use podium_init::protocol::Health;

/// So long a node has to serve without a break. Not longer on a slow machine: that has to do as much in it.
const STEADY: Duration = Duration::from_secs(30);
/// So long after the kernel's start it may take to begin with that. Ten times what a good version takes.
const LIMIT: Duration = Duration::from_secs(120);
/// A node reports every ten seconds. One that has missed three reports hangs.
pub(crate) const SILENCE: Duration = Duration::from_secs(30);

const ENDED: &str = "the node has ended";

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The node said how it is.
    Heard(Health),
    /// The node ended.
    NodeGone,
    /// Time went by.
    Tick,
}

/// What becomes of the version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It stays.
    Bless,
    /// Another try, or the version before it.
    GiveUp {
        /// What is missing.
        why: String,
    },
}

/// A version on trial.
#[derive(Clone, Debug)]
pub(crate) struct BootAssessment {
    /// How much slower than usual the machine is.
    factor: u32,
    fallback: bool,
    /// What is missing; nothing while the node serves.
    lacking: Option<String>,
    serving_since: Duration,
    /// Whether it is not the version that fails.
    leaderless: bool,
    /// When it was last looked at, and how much of [`LIMIT`] was gone then.
    seen: Duration,
    spent: Duration,
    heard: Duration,
}

impl BootAssessment {
    /// Without `fallback` it never gives up: a reboot would bring back the same.
    pub(crate) fn new(factor: u32, fallback: bool) -> Self {
        Self {
            factor,
            fallback,
            lacking: Some("the node has not started".to_owned()),
            serving_since: Duration::ZERO,
            leaderless: false,
            seen: Duration::ZERO,
            spent: Duration::ZERO,
            heard: Duration::ZERO,
        }
    }

    /// Takes one event. `now` counts from the kernel's start.
    pub(crate) fn step(&mut self, now: Duration, event: Event) -> Option<Verdict> {
        if !self.leaderless {
            self.spent = self.spent.saturating_add(now.saturating_sub(self.seen));
        }
        self.seen = now;
        match event {
            Event::Heard(health) => {
                self.heard = now;
                self.take(now, health);
            }
            Event::NodeGone => self.lack(ENDED),
            // That it has ended says more than that it is silent since.
            Event::Tick if self.lacking.as_deref() == Some(ENDED) => {}
            Event::Tick if now >= self.silent_at() => self.lack("the node is silent"),
            Event::Tick => {}
        }
        match &self.lacking {
            None if now >= self.serving_since.saturating_add(STEADY) => Some(Verdict::Bless),
            Some(why) if self.fallback && self.spent >= self.limit() => {
                Some(Verdict::GiveUp { why: why.clone() })
            }
            None | Some(_) => None,
        }
    }

    fn take(&mut self, now: Duration, health: Health) {
        self.leaderless = matches!(health, Health::Leaderless(_));
        self.lacking = match health {
            Health::Serving => {
                if self.lacking.is_some() {
                    self.serving_since = now;
                }
                None
            }
            Health::Unknown => Some("the node does not say how it is".to_owned()),
            Health::Lacking(what) | Health::Leaderless(what) => Some(what),
        };
    }

    fn lack(&mut self, what: &str) {
        self.leaderless = false;
        self.lacking = Some(what.to_owned());
    }

    /// When to come back with [`Event::Tick`], if nothing happens until then.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        let steady = self.lacking.is_none().then_some(self.serving_since.saturating_add(STEADY));
        let counts = self.fallback && self.lacking.is_some() && !self.leaderless;
        let limit =
            counts.then(|| self.seen.saturating_add(self.limit().saturating_sub(self.spent)));
        let silence = Some(self.silent_at()).filter(|at| *at > self.seen);
        [steady, limit, silence].into_iter().flatten().min()
    }

    /// Whether the watchdog may be kept from resetting the machine. A node that hangs for as long as this has taken PID 1's own
    /// measures with it, which leave a reason behind and so come first.
    pub(crate) fn may_go_on(&self, now: Duration) -> bool {
        let last_measure =
            self.heard.saturating_add(SILENCE.saturating_mul(self.factor)).max(self.limit());
        !self.fallback || now < last_measure.saturating_add(SILENCE.saturating_mul(self.factor))
    }

    fn silent_at(&self) -> Duration {
        self.heard.saturating_add(SILENCE.saturating_mul(self.factor))
    }

    fn limit(&self) -> Duration {
        LIMIT.saturating_mul(self.factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lacking(what: &str) -> Event {
        Event::Heard(Health::Lacking(what.to_owned()))
    }

    const SERVING: Event = Event::Heard(Health::Serving);

    fn leaderless() -> Event {
        Event::Heard(Health::Leaderless("nobody leads".to_owned()))
    }

    fn gives_up(why: &str) -> Option<Verdict> {
        Some(Verdict::GiveUp { why: why.to_owned() })
    }

    /// Tells a story of seconds and events, with the ticks that were asked for in between, and gives the verdict and its second.
    fn verdict(
        mut trial: BootAssessment,
        story: &[(u64, Event)],
        end: u64,
    ) -> Option<(u64, Verdict)> {
        let mut story = story.iter().peekable();
        let mut now = Duration::ZERO;
        loop {
            let wake = trial.next_wake();
            let (at, event) = match story.peek() {
                Some((at, event)) if wake.is_none_or(|wake| Duration::from_secs(*at) <= wake) => {
                    let next = (Duration::from_secs(*at), event.clone());
                    story.next();
                    next
                }
                Some(_) | None => (wake?, Event::Tick),
            };
            assert!(at > now || event != Event::Tick, "it does not wait: {trial:?}");
            now = at;
            if now > Duration::from_secs(end) {
                return None;
            }
            if let Some(verdict) = trial.step(now, event) {
                return Some((now.as_secs(), verdict));
            }
        }
    }

    /// A node that reports this every ten seconds, from one time to another.
    fn every_ten(event: &Event, from: u64, to: u64) -> Vec<(u64, Event)> {
        (from..to).step_by(10).map(|at| (at, event.clone())).collect()
    }

    #[test]
    fn a_version_that_serves_for_thirty_seconds_is_blessed() {
        let story = every_ten(&SERVING, 15, 100);
        assert_eq!(verdict(BootAssessment::new(1, true), &story, 200), Some((45, Verdict::Bless)));
    }

    #[test]
    fn a_break_begins_it_anew() {
        let story = [
            every_ten(&SERVING, 10, 30),
            every_ten(&lacking("the API is silent"), 30, 40),
            every_ten(&SERVING, 40, 200),
        ];
        assert_eq!(
            verdict(BootAssessment::new(1, true), &story.concat(), 200),
            Some((70, Verdict::Bless))
        );
    }

    #[test]
    fn what_is_missing_after_two_minutes_is_why_it_is_given_up() {
        let story = every_ten(&lacking("the API is silent"), 10, 300);
        let (at, found) = verdict(BootAssessment::new(1, true), &story, 300).expect("a verdict");
        assert_eq!((at, Some(found)), (120, gives_up("the API is silent")));
        let (at, _) = verdict(BootAssessment::new(2, true), &story, 300).expect("a verdict");
        assert_eq!(at, 240, "an emulated machine has longer");
        let (at, found) = verdict(BootAssessment::new(1, true), &[], 300).expect("a verdict");
        assert_eq!((at, Some(found)), (120, gives_up("the node is silent")));
    }

    #[test]
    fn who_serves_at_the_end_of_the_time_may_go_on_with_it() {
        let mut story = every_ten(&lacking("it has not caught up"), 10, 110);
        story.extend(every_ten(&SERVING, 110, 200));
        assert_eq!(verdict(BootAssessment::new(1, true), &story, 200), Some((140, Verdict::Bless)));
        story.retain(|(at, _)| *at < 130);
        story.push((131, Event::NodeGone));
        let (at, found) = verdict(BootAssessment::new(1, true), &story, 200).expect("a verdict");
        assert_eq!((at, Some(found)), (131, gives_up("the node has ended")));
    }

    #[test]
    fn time_stands_still_while_nobody_leads_anybody() {
        let mut story = every_ten(&leaderless(), 20, 1000);
        assert_eq!(verdict(BootAssessment::new(1, true), &story, 999), None);
        story.extend(every_ten(&lacking("the API is silent"), 1000, 1200));
        let (at, _) = verdict(BootAssessment::new(1, true), &story, 2000).expect("a verdict");
        assert_eq!(at, 1100, "20 seconds were gone before");
    }

    #[test]
    fn without_a_version_to_fall_back_to_it_is_never_given_up() {
        let story = every_ten(&lacking("the API is silent"), 10, 5000);
        assert_eq!(verdict(BootAssessment::new(1, false), &story, 10_000), None);
        let trial = BootAssessment::new(1, false);
        assert!(trial.may_go_on(Duration::from_secs(5000)));
    }

    #[test]
    fn the_watchdog_ends_what_nothing_else_has_ended() {
        let mut trial = BootAssessment::new(1, true);
        let ends = |trial: &BootAssessment| {
            let mut seconds = (0..1000).map(Duration::from_secs);
            seconds.find(|now| !trial.may_go_on(*now)).map(|now| now.as_secs())
        };
        assert_eq!(ends(&trial), Some(150), "it is given up before that");
        trial.step(Duration::from_secs(110), SERVING);
        assert_eq!(ends(&trial), Some(170));
    }

    #[test]
    fn node_that_ends_before_its_first_word_is_not_called_silent() {
        let mut trial = BootAssessment::new(1, true);
        assert_eq!(trial.step(Duration::from_secs(105), Event::NodeGone), None);
        let verdict = trial.step(Duration::from_secs(120), Event::Tick);
        assert_eq!(verdict, gives_up("the node has ended"));
    }
}
