use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use super::*;
use crate::Packer;
use crate::stream::Sender;

fn pack(source: &Path) -> Vec<u8> {
    let mut stream = Vec::new();
    Packer::new(&mut stream).pack(source).unwrap();
    stream
}

fn encode(messages: Vec<Message>) -> Vec<u8> {
    let mut stream = Vec::new();
    let mut sender = Sender(&mut stream);
    for message in messages {
        sender.send(&message).unwrap();
    }
    sender.finish().unwrap();
    stream
}

fn read_mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn interrupted_copy_keeps_old_files_whole_and_can_be_repeated() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::create_dir(source.path().join("photos")).unwrap();
    fs::write(source.path().join("photos/a"), vec![1; 20_000]).unwrap();
    fs::hard_link(source.path().join("photos/a"), source.path().join("photos/b")).unwrap();
    symlink("photos", source.path().join("link")).unwrap();
    fs::set_permissions(source.path().join("photos"), Permissions::from_mode(0o555)).unwrap();
    fs::set_permissions(source.path(), Permissions::from_mode(0o751)).unwrap();
    let stream = pack(source.path());
    let target = target.path().join("new");
    for length in
        (0..stream.len()).filter(|length| length % 997 == 0 || stream.len() - length < 200)
    {
        assert!(unpack(&target, &stream[..length], UnpackOptions::default()).is_err());
        assert!(!target.join("photos").join(PARTIAL).exists());
        assert!(fs::read(target.join("photos/a")).ok().is_none_or(|data| data == [1; 20_000]));
    }
    assert_eq!(unpack(&target, &stream[..], UnpackOptions::default()).unwrap().files, 3);
    assert!(pack(&target) == stream);
}

#[test]
fn empty_directory_keeps_its_mode_and_the_copy_of_a_volume_is_not_writable_for_others() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::set_permissions(source.path(), Permissions::from_mode(0o777)).unwrap();
    fs::set_permissions(target.path(), Permissions::from_mode(0o700)).unwrap();
    for (path, root, mode) in [
        ("", Root::IfNew, 0o700),
        ("", Root::PrivateIfNew, 0o700),
        ("a", Root::PrivateIfNew, 0o755),
        ("b", Root::IfNew, 0o777),
        ("a", Root::Always, 0o777),
    ] {
        let target = target.path().join(path);
        unpack(
            &target,
            &pack(source.path())[..],
            UnpackOptions { root, ..UnpackOptions::default() },
        )
        .unwrap();
        assert_eq!(read_mode(&target), mode, "{path} {root:?}");
    }
}

#[test]
fn directory_with_files_keeps_them_and_its_own_mode() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::write(source.path().join("new"), "new").unwrap();
    fs::write(target.path().join("old"), "old").unwrap();
    fs::set_permissions(source.path(), Permissions::from_mode(0o777)).unwrap();
    fs::set_permissions(target.path(), Permissions::from_mode(0o700)).unwrap();
    unpack(target.path(), &pack(source.path())[..], UnpackOptions::default()).unwrap();
    assert_eq!(
        (fs::read_dir(target.path()).unwrap().count(), read_mode(target.path())),
        (2, 0o700)
    );
}

#[test]
fn single_file_gets_the_target_name_or_goes_into_the_target_directory() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::write(source.path().join("a"), "text").unwrap();
    let stream = pack(&source.path().join("a"));
    for (path, written) in [("", "a"), ("b", "b"), ("b", "b"), ("new/", "new/a"), ("x/y", "x/y")] {
        unpack(&target.path().join(path), &stream[..], UnpackOptions::default()).unwrap();
        assert_eq!(fs::read_to_string(target.path().join(written)).unwrap(), "text");
    }
    assert!(Packer::new(Vec::new()).pack(&source.path().join("missing")).is_err());
}

#[test]
fn no_name_or_link_leads_outside_the_target() {
    let base = tempfile::tempdir().unwrap();
    let outside = base.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("key"), "secret").unwrap();
    let before = pack(&outside);
    let attributes = |path: &str| {
        Message::Attributes(path.into(), Attributes { mode: Some(0o777), ..Attributes::default() })
    };
    let file = |path: &str| vec![Message::File(path.into(), 0), attributes(path)];
    let absolute = outside.join("key").display().to_string();
    let attacks = [
        file("../outside/key"),
        file(&absolute),
        file("link/key"),
        file("link/new"),
        file("link"),
        file("hard"),
        vec![Message::Directory("link".into()), attributes("link")],
        vec![Message::Directory("link/new".into())],
        vec![attributes("link")],
        vec![attributes("link/key")],
        vec![attributes("hard")],
        vec![attributes("..")],
        vec![Message::HardLink("copy".into(), "link/key".into()), attributes("copy")],
        vec![Message::HardLink("copy".into(), "../outside/key".into())],
        vec![
            Message::SymbolicLink(PARTIAL.into(), absolute.into()),
            Message::File("a".into(), 0),
            attributes("a"),
        ],
    ];
    for (index, attack) in attacks.into_iter().enumerate() {
        let target = base.path().join(index.to_string());
        fs::create_dir(&target).unwrap();
        fs::hard_link(outside.join("key"), target.join("hard")).unwrap();
        let mut messages = vec![
            Message::Directory(".".into()),
            Message::SymbolicLink("link".into(), "../outside".into()),
        ];
        messages.extend(attack);
        drop(unpack(&target, &encode(messages)[..], UnpackOptions::default()));
        assert!(pack(&outside) == before, "attack {index}");
        assert!(!target.join("copy").exists(), "attack {index}");
    }
}

#[test]
fn other_owner_takes_away_the_set_id_bits() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let program = source.path().join("program");
    fs::write(&program, "").unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o4755)).unwrap();
    let Ok(owner) = format!("{}", rustix::process::getuid().as_raw()).parse() else { panic!() };
    unpack(
        target.path(),
        &pack(&program)[..],
        UnpackOptions { owner: Some(owner), ..UnpackOptions::default() },
    )
    .unwrap();
    assert_eq!(read_mode(&target.path().join("program")), 0o755);
    assert!(
        ["", "root", "1:", "-1:1", "4294967295"].iter().all(|text| text.parse::<Owner>().is_err())
    );
}

#[test]
fn selection_leaves_other_files_and_the_attributes_of_its_parents() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for (root, content, mode) in [(&source, "new", 0o755), (&target, "old", 0o750)] {
        fs::create_dir(root.path().join("conf")).unwrap();
        fs::set_permissions(root.path().join("conf"), Permissions::from_mode(mode)).unwrap();
        for name in ["conf/a", "conf/ab", "conf.d"] {
            fs::write(root.path().join(name), content).unwrap();
        }
    }
    let mut stream = Vec::new();
    Packer::new(&mut stream).select(["conf/ab".into()].into()).pack(source.path()).unwrap();
    assert_eq!(unpack(target.path(), &stream[..], UnpackOptions::default()).unwrap().files, 1);
    let read = |name| fs::read_to_string(target.path().join(name)).unwrap();
    assert_eq!(["conf/a", "conf/ab", "conf.d"].map(read), ["old", "new", "old"]);
    assert_eq!(read_mode(&target.path().join("conf")), 0o750);
}
