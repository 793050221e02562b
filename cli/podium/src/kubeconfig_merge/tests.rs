use std::os::unix::fs::{PermissionsExt as _, symlink};

use podium_client::credentials::NewKey;
use podium_client::exit::ExitReason;

use super::*;

const THEIRS: &str = "\
apiVersion: v1
kind: Config
current-context: work
preferences: {colors: true}
unknown: [1, 'yes', '0123']
clusters:
- {name: work, cluster: {server: 'https://work.example', certificate-authority: ca.pem}}
contexts:
- {name: work, context: {cluster: work, user: admin}}
users:
- {name: admin, user: {exec: {command: login, args: ['--port', '8000']}}}
";

fn demo(server: &str, authority: &str) -> Context {
    Context {
        name: "demo".to_owned(),
        cluster: json!({"server": server, AUTHORITY: kubeconfig::data(authority)}),
        user: kubeconfig::user("certificate", &"key ".repeat(100)),
        namespace: None,
    }
}

fn content(file: &Path) -> Value {
    parse(&fs::read_to_string(file).expect("a file")).expect("a kubeconfig")
}

fn mode(file: &Path) -> u32 {
    fs::metadata(file).expect("a file").mode() & 0o777
}

#[test]
fn merge_preserves_other_entries_mode_and_symlink() {
    let folder = tempfile::tempdir().expect("a folder");
    let (real, link) = (folder.path().join("real"), folder.path().join("config"));
    fs::write(&real, THEIRS).expect("written");
    fs::set_permissions(&real, fs::Permissions::from_mode(0o400)).expect("set");
    symlink("real", &link).expect("linked");
    let context = demo("https://10.0.2.11:6443", "one");
    for _ in 0..2 {
        add(&link, &context, None).expect("merged");
    }
    assert_eq!(kubeconfig::read(std::slice::from_ref(&link), None).expect("read"), context);
    assert_eq!(content(&real)["users"].as_array().map(Vec::len), Some(2));
    assert!(!fs::read_to_string(&real).expect("a file").starts_with('{'), "YAML stays YAML");
    assert!(remove(&link, "demo", read_key(&context.user).as_deref()).expect("removed"));
    assert!(!remove(&link, "demo", None).expect("not there"));
    let mut expected = parse(THEIRS).expect("a kubeconfig");
    expected["current-context"] = json!("");
    assert_eq!(content(&real), expected);
    assert!(link.is_symlink());
    assert_eq!(mode(&real), 0o400);
    assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 2, "nothing is left over");
}

#[test]
fn context_uses_cluster_name_unless_taken() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config");
    fs::write(&file, THEIRS).expect("written");
    let context = demo("https://10.0.2.11:6443", "one");
    assert_eq!(add(&file, &context, None).expect("merged"), "demo");
    let work = Context { name: "work".to_owned(), ..context };
    assert_eq!(add(&file, &work, None).expect("merged"), "podium-work");
    remove(&file, "work", None).expect("removed");
    assert_eq!(content(&file)["contexts"][0], parse(THEIRS).expect("a kubeconfig")["contexts"][0]);
}

#[test]
fn new_kubeconfig_is_owner_readable_only() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join(".kube/config");
    add(&file, &demo("https://10.0.2.11:6443", "one"), None).expect("merged");
    assert_eq!((mode(&folder.path().join(".kube")), mode(&file)), (0o700, 0o600));
}

#[test]
fn merge_never_overwrites_other_cluster_or_invalid_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config");
    add(&file, &demo("https://10.0.2.11:6443", "one"), None).expect("merged");
    for text in [fs::read_to_string(&file).expect("a file"), "clusters: [".to_owned()] {
        fs::write(&file, &text).expect("written");
        assert!(add(&file, &demo("https://10.0.2.11:6443", "two"), None).is_err());
        assert_eq!(fs::read_to_string(&file).expect("a file"), text);
    }
}

#[test]
fn tunneled_cluster_is_not_treated_as_local() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config");
    add(&file, &demo("https://127.0.0.1:6443", "one"), None).expect("merged");
    assert!(add(&file, &demo("https://127.0.0.1:9", "two"), None).is_err());
}

#[test]
fn concurrent_merges_lose_no_entries() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = &folder.path().join("config");
    std::thread::scope(|scope| {
        for name in ["a", "b", "c"] {
            let context = Context { name: name.to_owned(), ..demo("https://10.0.2.11", name) };
            scope.spawn(move || add(file, &context, None).expect("merged"));
        }
    });
    assert_eq!(content(file)["clusters"].as_array().map(Vec::len), Some(3));
}

#[test]
fn local_cluster_updates_and_removes_only_its_entry() {
    let folder = tempfile::tempdir().expect("a folder");
    let rig = Layout::new(folder.path(), "demo").expect("a layout");
    fs::create_dir_all(rig.cluster()).expect("made");
    let boot = |port: u16| {
        let context = demo(&format!("https://127.0.0.1:{port}"), "one");
        fs::write(rig.kubeconfig(), context.document("demo", "admin").to_string())
            .expect("written");
        context
    };
    let (ours, taken) = (folder.path().join("ours"), folder.path().join("taken"));
    for file in [&ours, &taken] {
        add(file, &boot(1), Some(&rig)).expect("merged");
    }
    add(&taken, &demo("https://127.0.0.1:9", "another rig's"), None).expect("replaced");
    let others = content(&taken);
    let choose = |config: &mut Value| {
        config["contexts"][0]["context"]["namespace"] = json!("shop");
        Ok(())
    };
    edit(&ours, choose).expect("chosen");
    let expected = Context { namespace: Some("shop".to_owned()), ..as_rig(&boot(2)) };
    renew(&rig).expect("renewed");
    assert_eq!(kubeconfig::read(std::slice::from_ref(&ours), None).expect("read"), expected);
    assert_eq!(forget(&rig).expect("forgotten"), std::slice::from_ref(&ours));
    assert_eq!(content(&ours)["users"], json!([]));
    assert_eq!(content(&taken), others);
}

#[test]
fn rotation_updates_only_matching_ca_and_key() {
    let folder = tempfile::tempdir().expect("a folder");
    let files = ["config", "missing"].map(|name| folder.path().join(name));
    let old = demo("https://10.0.2.11:6443", "one");
    let other = Context { name: "other".to_owned(), ..demo("https://10.0.3.11:6443", "two") };
    for context in [&old, &other] {
        add(&files[0], context, None).expect("merged");
    }
    let both = demo("https://10.0.2.11:6443", "three-----END CERTIFICATE-----\none");
    let new = Context { user: kubeconfig::user("another", "key"), ..both };
    assert_eq!(follow(&files, &old, &new).expect("renewed"), files[..1]);
    assert!(follow(&files, &new, &new).expect("nothing to do").is_empty());
    let read = |name| kubeconfig::read(&files, Some(name)).expect("read");
    assert_eq!((read("demo"), read("other")), (new, other));
    add(&files[0], &old, None).expect("it is known as the same cluster");
}

fn with_key(key: &str) -> Context {
    Context { user: kubeconfig::user("certificate", key), ..demo("https://10.0.2.11:6443", "one") }
}

#[test]
fn stored_key_is_replaced_only_by_a_verified_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config");
    let choose = |offered: &str, accepted: &[&str], failure: ExitReason| {
        let verify = |context: &Context| {
            let key = read_key(&context.user).expect("a key");
            if accepted.contains(&key.as_str()) { Ok(()) } else { Err(failure.because("no")) }
        };
        stored_key::choose(&file, &with_key(offered), verify).ok()
    };
    assert_eq!(choose("first", &[], ExitReason::Trouble), Some(with_key("first")));
    add(&file, &with_key("stored"), None).expect("merged");
    for failure in [ExitReason::Denied, ExitReason::Unreachable, ExitReason::Trouble] {
        assert_eq!(choose("stored", &[], failure), Some(with_key("stored")));
        assert_eq!(choose("other", &["other"], failure), Some(with_key("other")));
        assert_eq!(choose("other", &["stored"], failure), Some(with_key("stored")));
        assert_eq!(choose("other", &[], failure), None);
    }
}

#[test]
fn replaced_and_removed_keys_are_backed_up() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config");
    for key in ["first", "first", "second"] {
        add(&file, &with_key(key), None).expect("merged");
    }
    remove(&file, "demo", Some("first")).expect("removed");
    for (name, key) in [("config.podium-demo.1", "first"), ("config.podium-demo.2", "second")] {
        let backup = folder.path().join(name);
        assert_eq!(mode(&backup), 0o600);
        assert_eq!(kubeconfig::read(&[backup], None).expect("read"), with_key(key));
    }
    assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 3);
}

#[test]
fn only_other_admin_keys_of_the_cluster_are_stale() {
    let folder = tempfile::tempdir().expect("a folder");
    let admin = |authority: &str| {
        let key = NewKey::make().expect("a key");
        let user = kubeconfig::user(&key.administrator_pem().expect("signed"), &key.key_pem);
        Context { user, ..demo("https://10.0.2.11:6443", authority) }
    };
    let contexts = [admin("one"), admin("one"), admin("two"), with_key("a user's key")];
    let files = ["valid", "stale", "other", "user"].map(|name| folder.path().join(name));
    for (index, (file, context)) in files.iter().zip(contexts.clone()).enumerate() {
        add(file, &Context { name: format!("c{index}"), ..context }, None).expect("merged");
    }
    assert_eq!(stored_key::list_stale_files(&files, &contexts[0]), files[1..2]);
}
