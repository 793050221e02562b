use std::collections::BTreeSet;
use std::time::Duration;

use tempfile::TempDir;

use super::*;

fn root() -> TempDir {
    tempfile::tempdir().expect("a folder")
}

fn about(boot: &str) -> BootInfo {
    BootInfo {
        boot: boot.to_owned(),
        version: "0.2.0".to_owned(),
        kernel: "6.12.57+deb13-cloud-amd64".to_owned(),
        began: 1_766_000_000,
    }
}

fn line(at: u64) -> Line {
    Line { at: Duration::from_millis(at), text: format!("said after {at} ms") }
}

fn begin(root: &TempDir, boot: &str) -> Writer {
    Writer::begin(root.path(), &about(boot), BOOTS).expect("begun")
}

/// Returns the directory of the newest boot.
fn newest(root: &TempDir) -> PathBuf {
    boots(root.path()).first().expect("a boot").folder.clone()
}

fn bytes_in(folder: &Path) -> u64 {
    let files = fs::read_dir(folder).expect("a folder").map(|file| file.expect("a file"));
    files.map(|file| file.metadata().expect("a size").len()).sum()
}

#[test]
fn log_size_is_bounded_and_keeps_first_and_last_lines() {
    let root = root();
    let mut writer = begin(&root, "a");
    let said = 40_000;
    for at in 0..said {
        writer.line(&line(at)).expect("written");
    }
    let kept = boots(root.path()).first().expect("a boot").lines();
    assert_eq!(kept.first(), Some(&line(0)));
    assert_eq!(kept.last(), Some(&line(said - 1)));
    assert!(kept.is_sorted_by_key(|line| line.at), "each in its turn");
    let missing = kept.windows(2).filter(|pair| pair[1].at - pair[0].at > Duration::from_millis(1));
    assert_eq!(missing.count(), 1, "one gap, in the middle");
    let bytes = bytes_in(&newest(&root));
    assert!((300 * 1024..=512 * 1024 + 200).contains(&bytes), "{bytes} bytes");
}

#[test]
fn writer_resumes_after_last_line() {
    let root = root();
    let mut writer = begin(&root, "a");
    assert_eq!(writer.until(), None);
    for at in 0..20_000 {
        writer.line(&line(at)).expect("written");
    }
    drop(writer);
    let mut writer = begin(&root, "a");
    assert_eq!(writer.until(), Some(line(19_999).at));
    writer.line(&line(20_000)).expect("written");
    let all = boots(root.path());
    assert_eq!(all.len(), 1);
    assert_eq!(all[0].lines().last(), Some(&line(20_000)));
}

#[test]
fn only_most_recent_boots_are_retained() {
    let root = root();
    for boot in 0..15 {
        begin(&root, &format!("boot-{boot}"));
    }
    let kept: Vec<String> = boots(root.path()).into_iter().map(|boot| boot.about.boot).collect();
    let expected: Vec<String> = (5..15).rev().map(|boot| format!("boot-{boot}")).collect();
    assert_eq!(kept, expected);
}

/// The last write may be partial or missing.
#[test]
fn recorder_recovers_from_torn_write_at_any_offset() {
    let whole = root();
    let mut writer = begin(&whole, "a");
    let said: Vec<Line> = (0..3).map(line).collect();
    for line in &said {
        writer.line(line).expect("written");
    }
    record_shutdown(whole.path(), "a", "upgrade to 0.2.0").expect("noted");
    let files = ["about", "begin", "end"].map(|name| {
        let bytes = fs::read(newest(&whole).join(name)).expect(name);
        (name, bytes)
    });
    let mut ends = BTreeSet::new();
    for (last, (_, bytes)) in files.iter().enumerate() {
        for cut in 0..=bytes.len() {
            let root = root();
            let folder = root.path().join("000000");
            fs::create_dir_all(&folder).expect("a folder");
            for (name, bytes) in &files[..last] {
                fs::write(folder.join(name), bytes).expect(name);
            }
            fs::write(folder.join(files[last].0), &bytes[..cut]).expect("the cut one");
            let all = boots(root.path());
            let lines = all[0].lines();
            assert!(lines.len() <= said.len());
            for (kept, line) in lines.iter().zip(&said) {
                assert!(kept.at <= line.at && line.text.starts_with(&kept.text), "{kept:?}");
            }
            ends.insert(all[0].cause());
            // Resume the same boot, as a copy on another machine does. The torn write must not corrupt later lines.
            let mut writer = begin(&root, &all[0].about.boot);
            writer.line(&line(9)).expect("written");
            assert_eq!(boots(root.path())[0].lines().last(), Some(&line(9)));
            begin(&root, "next");
            assert_eq!(boots(root.path())[0].about, about("next"));
            assert_eq!(boots(root.path()).len(), 2);
        }
    }
    assert!(ends.contains("upgrade to 0.2.0"), "{ends:?}");
}

#[test]
fn shutdown_cause_is_described() {
    let end =
        |end: &str| ShutdownEvidence { end: Some(end.to_owned()), ..ShutdownEvidence::default() };
    let panic = ShutdownEvidence::found(
        "Panic#1 Part1\n<0>[    9.1] Kernel panic - not syncing: Fatal exception\n<0>[    9.2] more",
        false,
    );
    let ended_with = |status: &str| {
        let words =
            format!("Kernel panic - not syncing: Attempted to kill init! exitcode={status}");
        ShutdownEvidence::found(&words, false)
    };
    let watchdog = ShutdownEvidence::found("", true);
    let table = [
        (end("upgrade to 0.2.0"), "upgrade to 0.2.0"),
        (end("not blessed: the API does not answer"), "not blessed: the API does not answer"),
        (panic.clone(), "panic: Fatal exception"),
        (ended_with("0x00007c00"), "init hung before it had armed the watchdog"),
        (ended_with("0x00000100"), "panic: Attempted to kill init! exitcode=0x00000100"),
        (watchdog.clone(), "the watchdog reset it"),
        (
            ShutdownEvidence::found("<4>[    3.0] Oops: 0002", false),
            "power loss, or a reset from outside",
        ),
        (ShutdownEvidence::default(), "power loss, or a reset from outside"),
        (
            ShutdownEvidence { end: end("upgrade to 0.2.0").end, ..panic },
            "upgrade to 0.2.0; then panic: Fatal exception",
        ),
        (
            ShutdownEvidence { end: end("Ctrl-Alt-Del").end, ..watchdog },
            "Ctrl-Alt-Del; then the watchdog reset it",
        ),
    ];
    for (evidence, words) in table {
        assert_eq!(cause(&evidence), words, "{evidence:?}");
    }
}

#[test]
fn upgrade_failure_reason_is_found_in_recent_boots() {
    let root = root();
    let boot = |id: &str, version: &str| {
        let about = BootInfo { version: version.to_owned(), ..about(id) };
        Writer::begin(root.path(), &about, BOOTS).expect("begun");
    };
    let end = |id: &str, why: &str| record_shutdown(root.path(), id, why).expect("noted");
    let image = OsImageId { version: "0.2.0".parse().expect("a version"), build: Some(BuildId(1)) };
    let why = || failure(root.path(), image);
    boot("a", "0.1.0");
    assert_eq!(why(), None, "it was never tried");
    end("a", "upgrade to 0.2.0");
    boot("b", "0.1.0");
    assert_eq!(why().as_deref(), Some("it never reached STATE"));
    end("b", "upgrade to 0.2.0");
    record_crash(root.path(), "<0>[    1.0] Kernel panic - not syncing: VFS", false)
        .expect("noted");
    boot("c", "0.1.0");
    assert_eq!(why().as_deref(), Some("panic: VFS"));
    end("c", "upgrade to 0.2.0");
    boot("d", "0.2.0");
    record_build(root.path(), BuildId(1)).expect("noted");
    end("d", "not blessed: the API does not answer");
    boot("e", "0.1.0");
    end("e", "the power button");
    // A boot of another build of that version is not the one that failed.
    boot("f", "0.2.0");
    record_build(root.path(), BuildId(2)).expect("noted");
    assert_eq!(why().as_deref(), Some("not blessed: the API does not answer"));

    end("f", "upgrade to 0.2.0");
    let attempt = |id: &str| {
        boot(id, "0.2.0");
        record_build(root.path(), BuildId(1)).expect("noted");
    };
    attempt("g");
    let reset = "power loss, or a reset from outside";
    assert_eq!(why().as_deref(), Some(reset), "an earlier upgrade's cause does not count");
    attempt("h");
    end("h", "not blessed: no network");
    attempt("i");
    assert_eq!(why().as_deref(), Some("not blessed: no network"), "a reset hides no cause");
}

#[test]
fn shutdown_reason_is_recorded_only_for_matching_boot() {
    let root = root();
    begin(&root, "a");
    record_shutdown(root.path(), "b", "the power button").expect("nothing to do");
    assert_eq!(boots(root.path())[0].cause(), "power loss, or a reset from outside");
    record_shutdown(root.path(), "a", "the power\nbutton").expect("noted");
    assert_eq!(boots(root.path())[0].cause(), "the power button");
}

#[test]
fn panic_log_extends_recorded_log() {
    let root = root();
    let mut writer = begin(&root, "a");
    for at in 0..5 {
        writer.line(&line(at)).expect("written");
    }
    let words: Vec<Line> = (3..9).map(line).collect();
    let dump: String = words.iter().map(|line| format!("<6>{line}\n")).collect();
    let dump =
        format!("Panic#1 Part1\n{dump}<0>[   99.000000] Kernel panic - not syncing: hung_task\n");
    record_crash(root.path(), &dump, false).expect("noted");
    let boot = boots(root.path()).remove(0);
    let mut lines = boot.lines();
    let last = lines.pop().expect("a line");
    assert_eq!(lines, (0..9).map(line).collect::<Vec<_>>());
    assert_eq!(last.text, "Kernel panic - not syncing: hung_task");
    assert_eq!(boot.cause(), "panic: hung_task");
}

#[test]
fn panic_log_is_kept_without_earlier_recorded_boot() {
    let root = root();
    record_crash(root.path(), "<0>[    1.000000] Kernel panic - not syncing: VFS\n", false)
        .expect("noted");
    begin(&root, "a");
    let all = boots(root.path());
    assert_eq!(all[1].cause(), "panic: VFS");
    assert_eq!(all[0].about.boot, "a");
}
