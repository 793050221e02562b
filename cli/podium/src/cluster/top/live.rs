//! Interactive mode of `podium top`. Input, API polling and drawing use separate threads, so keys work while the API is
//! unresponsive.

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
const POLL_INTERVAL: Duration = Duration::from_millis(200);

enum UiEvent {
    Key(Key),
    Snapshot(anyhow::Result<ClusterSnapshot>),
    Quit,
}

/// Shows `first`, then refreshes with `refresh` until the user quits.
pub(super) fn show(
    first: ClusterSnapshot,
    order: SortOrder,
    interval: Duration,
    refresh: impl Fn() -> anyhow::Result<ClusterSnapshot> + Send + 'static,
) -> anyhow::Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let _screen = Screen::enter()?;
    let (sender, events) = mpsc::channel();
    let key_sender = sender.clone();
    std::thread::spawn(move || read_keys(&key_sender));
    std::thread::spawn(move || {
        let mut read_time = Duration::ZERO;
        loop {
            // Keep the polling duty cycle below 50% on large or busy clusters.
            std::thread::sleep(interval.max(read_time));
            let started = Instant::now();
            if sender.send(UiEvent::Snapshot(progress::silently(&refresh))).is_err() {
                return;
            }
            read_time = started.elapsed();
        }
    });
    draw(first, View { rows: 0, columns: 0, order, scrolled: 0, stale: None }, &events, &stop)
}

/// Redraws the screen whenever the data, the view or the window size changes, until the user quits.
fn draw(
    mut snapshot: ClusterSnapshot,
    mut view: View,
    events: &Receiver<UiEvent>,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let term = Term::stdout();
    let mut drawn_view = None;
    while !stop.load(Ordering::Relaxed) {
        let (rows, columns) = term.size();
        (view.rows, view.columns) = (rows.into(), columns.into());
        if drawn_view.as_ref() != Some(&view) {
            snapshot.sort(view.order);
            let (lines, scrolled) = render::render_screen(&snapshot, &view);
            view.scrolled = scrolled;
            write(&format!("\x1b[H\x1b[K{}", lines.join("\r\n\x1b[K")))?;
            drawn_view = Some(view.clone());
        }
        match events.recv_timeout(POLL_INTERVAL) {
            Ok(UiEvent::Key(key)) => handle_key(&mut view, &key),
            Ok(UiEvent::Snapshot(Ok(new))) => {
                snapshot = new;
                view.stale = None;
                drawn_view = None;
            }
            Ok(UiEvent::Snapshot(Err(error))) => view.stale = Some(format!("{error:#}")),
            Ok(UiEvent::Quit) => break,
            Err(_) => {}
        }
    }
    Ok(())
}

/// Reads keys, and leaves any input after the quit key for the shell.
fn read_keys(sender: &Sender<UiEvent>) {
    let term = Term::stdout();
    while let Ok(key) = term.read_key_raw() {
        if matches!(key, Key::Char('q') | Key::CtrlC) || sender.send(UiEvent::Key(key)).is_err() {
            break;
        }
    }
    // A closed channel means that the UI has already exited.
    let _ = sender.send(UiEvent::Quit);
}

/// Changes the sort order or scrolls the pod list. Sorting scrolls back to the top.
fn handle_key(view: &mut View, key: &Key) {
    let View { order, scrolled: offset, .. } = *view;
    let page = view.rows / 3;
    (view.order, view.scrolled) = match key {
        Key::Char('c') => (SortOrder::Cpu, 0),
        Key::Char('m') => (SortOrder::Memory, 0),
        Key::Char('r') => (SortOrder::Restarts, 0),
        Key::Char('n') => (SortOrder::Name, 0),
        Key::ArrowDown | Key::Char('j') => (order, offset + 1),
        Key::ArrowUp | Key::Char('k') => (order, offset.saturating_sub(1)),
        Key::PageDown | Key::Char(' ') => (order, offset + page),
        Key::PageUp => (order, offset.saturating_sub(page)),
        Key::Home => (order, 0),
        _ => (order, offset),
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
