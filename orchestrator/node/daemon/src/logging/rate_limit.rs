//! Limits the warnings and errors of each log statement. A client that retries a failing request in a loop would
//! otherwise fill the console and push the cause of the failure out of the kernel log.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use podium_std_ext::MutexExt as _;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const INTERVAL: Duration = Duration::from_secs(60);
const BURST: u64 = 60;

/// The events of one log statement in the current interval.
struct Window {
    start: Instant,
    events: u64,
}

impl Window {
    /// Counts an event, and returns its number within the interval, from 1.
    fn count(&mut self, now: Instant) -> u64 {
        if now.duration_since(self.start) >= INTERVAL {
            *self = Self { start: now, events: 0 };
        }
        self.events = self.events.saturating_add(1);
        self.events
    }
}

pub(super) struct RateLimit<Announce> {
    windows: Mutex<HashMap<Identifier, Window>>,
    announce: Announce,
}

impl<Announce: Fn(&str)> RateLimit<Announce> {
    /// `announce` logs that events are being dropped. It must not use `tracing`.
    pub(super) fn new(announce: Announce) -> Self {
        Self { windows: Mutex::default(), announce }
    }

    fn count(&self, statement: Identifier, now: Instant) -> u64 {
        let mut windows = self.windows.lock_unpoisoned();
        windows.entry(statement).or_insert(Window { start: now, events: 0 }).count(now)
    }
}

impl<Inner: Subscriber, Announce: Fn(&str) + 'static> Layer<Inner> for RateLimit<Announce> {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, Inner>) -> bool {
        let metadata = event.metadata();
        if !matches!(*metadata.level(), Level::WARN | Level::ERROR) {
            return true;
        }
        let number = self.count(metadata.callsite(), Instant::now());
        if number == BURST + 1 {
            let (target, seconds) = (metadata.target(), INTERVAL.as_secs());
            (self.announce)(&format!(
                " WARN {target}: {BURST} similar messages within {seconds} s; dropping more until that interval ends"
            ));
        }
        number <= BURST
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[derive(Clone, Default)]
    struct Levels(Arc<Mutex<Vec<Level>>>);

    impl<Inner: Subscriber> Layer<Inner> for Levels {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, Inner>) {
            self.0.lock().unwrap().push(*event.metadata().level());
        }
    }

    #[test]
    fn flood_of_one_warning_is_dropped_and_announced_once() {
        let (levels, (sender, announcements)) = (Levels::default(), std::sync::mpsc::channel());
        let limit = RateLimit::new(move |line: &str| sender.send(line.to_owned()).unwrap());
        let subscriber = tracing_subscriber::registry().with(levels.clone()).with(limit);
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..100 {
                tracing::warn!("request failed");
                tracing::info!("pod started");
            }
            tracing::error!("disk failed");
        });
        let levels = levels.0.lock().unwrap();
        let count = |level| levels.iter().filter(|it| **it == level).count();
        assert_eq!([Level::WARN, Level::INFO, Level::ERROR].map(count), [60, 100, 1]);
        assert_eq!(announcements.try_iter().count(), 1);
    }

    #[test]
    fn count_starts_again_in_the_next_interval() {
        let start = Instant::now();
        let mut window = Window { start, events: BURST };
        assert_eq!(window.count(start + INTERVAL / 2), BURST + 1);
        assert_eq!(window.count(start + INTERVAL), 1);
    }
}
