//! Interactive mode of `podium top`. Input, API polling and drawing use separate threads, so keys work while the API is unresponsive.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use console::{Key, Term};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::render::{self, View};
use super::snapshot::{ClusterSnapshot, SortOrder};
use crate::progress;

/// Enters and leaves the alternate screen, with the cursor and wrapping off (xterm modes 1049, 25 and 7).
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Poll interval for window resizes and signals.
const TURN: Duration = Duration::from_millis(200);

enum UiEvent {
    Key(Key),
    Sight(anyhow::Result<ClusterSnapshot>),
    End,
}

/// Shows `first`, then refreshes with `look` until the user quits.
pub(super) fn show(
    first: ClusterSnapshot,
    order: SortOrder,
    interval: Duration,
    look: impl Fn() -> anyhow::Result<ClusterSnapshot> + Send + 'static,
) -> anyhow::Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let _screen = Screen::enter()?;
    let (tell, news) = mpsc::channel();
    let keys = tell.clone();
    std::thread::spawn(move || read_keys(&keys));
    std::thread::spawn(move || {
        let mut took = Duration::ZERO;
        loop {
            // Keep the polling duty cycle below 50% on large or busy clusters.
            std::thread::sleep(interval.max(took));
            let begun = Instant::now();
            if tell.send(UiEvent::Sight(progress::silently(&look))).is_err() {
                return;
            }
            took = begun.elapsed();
        }
    });
    draw(first, View { rows: 0, columns: 0, order, scrolled: 0, stale: None }, &news, &stop)
}

fn draw(
    mut sight: ClusterSnapshot,
    mut view: View,
    news: &Receiver<UiEvent>,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let (term, mut drawn) = (Term::stdout(), None);
    while !stop.load(Ordering::Relaxed) {
        let (rows, columns) = term.size();
        (view.rows, view.columns) = (rows.into(), columns.into());
        if drawn.as_ref() != Some(&view) {
            sight.sort(view.order);
            let (lines, scrolled) = render::fitted(&sight, &view);
            view.scrolled = scrolled;
            write(&format!("\x1b[H\x1b[K{}", lines.join("\r\n\x1b[K")))?;
            drawn = Some(view.clone());
        }
        match news.recv_timeout(TURN) {
            Ok(UiEvent::Key(key)) => press(&mut view, &key),
            Ok(UiEvent::Sight(Ok(new))) => (sight, view.stale, drawn) = (new, None, None),
            Ok(UiEvent::Sight(Err(error))) => view.stale = Some(format!("{error:#}")),
            Ok(UiEvent::End) => break,
            Err(_) => {}
        }
    }
    Ok(())
}

/// Reads keys, and leaves any input after the quit key for the shell.
fn read_keys(tell: &Sender<UiEvent>) {
    let term = Term::stdout();
    while let Ok(key) = term.read_key_raw() {
        if matches!(key, Key::Char('q') | Key::CtrlC) || tell.send(UiEvent::Key(key)).is_err() {
            break;
        }
    }
    // A closed channel means that the UI has already exited.
    let _ = tell.send(UiEvent::End);
}

fn press(view: &mut View, key: &Key) {
    let (order, at, page) = (view.order, view.scrolled, view.rows / 3);
    (view.order, view.scrolled) = match key {
        Key::Char('c') => (SortOrder::Cpu, 0),
        Key::Char('m') => (SortOrder::Memory, 0),
        Key::Char('r') => (SortOrder::Restarts, 0),
        Key::Char('n') => (SortOrder::Name, 0),
        Key::ArrowDown | Key::Char('j') => (order, at + 1),
        Key::ArrowUp | Key::Char('k') => (order, at.saturating_sub(1)),
        Key::PageDown | Key::Char(' ') => (order, at + page),
        Key::PageUp => (order, at.saturating_sub(page)),
        Key::Home => (order, 0),
        _ => (order, at),
    };
}

fn write(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

/// Restores the terminal settings on drop.
struct Screen(Termios);

impl Screen {
    fn enter() -> anyhow::Result<Self> {
        let screen = Self(tcgetattr(std::io::stdin())?);
        write(ENTER)?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // A closed terminal needs no restoring.
        let _ = write(LEAVE);
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}
