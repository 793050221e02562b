//! Data stays in its claim from one deployment to the next.

use serde_json::json;

use super::Fixture;
use crate::Stack;

const CLAIM: &str = "PersistentVolumeClaim";

fn named(key: &str, definition: &str) -> String {
    format!(
        "services:\n  web: {{image: app, volumes: ['{key}:/data']}}\nvolumes:\n  {key}: {definition}"
    )
}

fn mounting(volumes: &str) -> String {
    format!("services:\n  web: {{image: app, volumes: [{volumes}]}}")
}

/// Returns the claim and the `subPath` that are mounted at a target of `web`.
fn find_claim(stack: &Stack, target: &str) -> Option<String> {
    let container = stack.container("web");
    let mount =
        container["volumeMounts"].as_array()?.iter().find(|mount| mount["mountPath"] == target)?;
    let pod = stack.pod("web");
    let volume =
        pod["spec"]["volumes"].as_array()?.iter().find(|volume| volume["name"] == mount["name"])?;
    Some(format!(
        "{} {}",
        volume["persistentVolumeClaim"]["claimName"].as_str()?,
        mount["subPath"].as_str().unwrap_or("/")
    ))
}

#[test]
fn claim_names_are_those_of_earlier_releases() {
    let compose = "services:\n  web: {image: app, volumes: ['db:/a', 'db_data:/b', './var/db:/c', '/d']}\nvolumes: {db: , db_data: }";
    let stack = Fixture::new(compose).deploy();
    let claims = ["/a", "/b", "/c", "/d"].map(|target| find_claim(&stack, target).unwrap());
    assert_eq!(
        claims,
        ["db data", "db-data-a8b4b0f545 data", "db-39302dfc60 data", "web--d-ecfcae391f data"]
    );
}

#[test]
fn volume_is_populated_from_the_image_and_has_one_writer() {
    let stack = Fixture::new(&named("db", "")).deploy();
    assert_eq!(
        stack.pod("web")["metadata"]["annotations"]["podium.dev/populate"],
        r#"{"db":"/data"}"#
    );
    assert_eq!(stack.find("Deployment", "web")["spec"]["strategy"]["type"], "Recreate");
    assert!(stack.pod("web")["spec"]["affinity"]["podAntiAffinity"].is_object());
}

#[test]
fn writable_directory_is_left_to_the_deployment_with_its_users() {
    let compose = "services:\n  web: {image: app, volumes: ['./site:/site']}\n  tls: {image: app, volumes: ['./site/a.pem:/a.pem:ro']}";
    let stack = Fixture::new(compose).with("site/a.pem", "key").deploy();
    let [mount] = &stack.bind_mounts[..] else { panic!("one bind mount") };
    assert_eq!((mount.path.to_str(), mount.target.as_str()), (Some("/project/site"), "data"));
    assert_eq!(json!(mount.users), json!({"tls": ["a.pem"], "web": [""]}));
    assert_eq!((stack.all("Secret").len(), stack.warnings()), (0, String::new()));
}

#[test]
fn restricted_namespace_and_manifests_get_the_initial_content_in_secrets() {
    let mut fixture = Fixture::new(&mounting("'./site:/site'")).with("site/index.html", "old");
    fixture.settings.is_restricted = true;
    assert_eq!(fixture.translate().unwrap().bind_mounts[0].seed.len(), 1);
    fixture.settings.is_restricted = false;
    fixture.settings.existing = None;
    assert_eq!(fixture.translate().unwrap().all("Secret").len(), 1);
}

#[test]
fn bind_mount_has_its_own_size_and_class() {
    let mount = "{type: bind, source: ./photos, target: /photos, x-podium: {size: 500g, storage_class: slow}}";
    let spec = &Fixture::new(&mounting(mount)).deploy().all(CLAIM)[0]["spec"];
    assert_eq!(
        json!([spec["resources"]["requests"]["storage"], spec["storageClassName"]]),
        json!(["500Gi", "slow"])
    );
}

#[test]
fn text_file_of_a_stack_from_the_first_release_stays_read_only() {
    let stack = Fixture::new(&mounting("'./a.conf:/a.conf'"))
        .with("a.conf", "text")
        .of_first_release()
        .deploy();
    assert_eq!(find_claim(&stack, "/a.conf"), None);
    assert!(stack.warnings().contains("mounted read-only"));
}

#[test]
fn missing_path_becomes_a_directory_with_one_warning() {
    let mut fixture = Fixture::new(&mounting("'./app.conf:/app.conf'"));
    let warnings = fixture.deploy().warnings();
    assert!(warnings.contains("./app.conf does not exist, so it becomes an empty directory"));
    assert_eq!(fixture.deploy().warnings(), "");
}

#[test]
fn read_only_directory_follows_the_project() {
    let mut fixture = Fixture::new(&mounting("'./site:/site:ro'")).with("site/index.html", "old");
    let first = fixture.deploy();
    assert_eq!(first.all(CLAIM).len(), 0);
    assert_ne!(fixture.with("site/index.html", "new").deploy().pod("web"), first.pod("web"));
}

#[test]
fn writable_file_gets_a_claim_and_keeps_it_when_the_local_file_changes() {
    let mut fixture = Fixture::new(&mounting("'./app.db:/app.db', './app.conf:/app.conf'"))
        .with("app.db", "")
        .with("app.conf", "text");
    let first = fixture.deploy();
    assert!(find_claim(&first, "/app.db").unwrap().ends_with(" data/file"));
    assert!(find_claim(&first, "/app.conf").unwrap().ends_with(" data/file"));
    assert_eq!(fixture.with("app.db", "text").deploy().pod("web"), first.pod("web"));
}

#[test]
fn path_keeps_its_claim_when_its_parent_or_child_is_mounted() {
    let mut fixture = Fixture::new(&mounting("'./var/db:/db'"));
    let claim = find_claim(&fixture.deploy(), "/db").unwrap();
    let stack =
        fixture.with("compose.yaml", &mounting("'./var:/all', './var/db/wal:/wal'")).deploy();
    assert_eq!(find_claim(&stack, "/all/db").unwrap(), claim);
    assert_eq!(find_claim(&stack, "/wal").unwrap(), format!("{claim}/wal"));
}

#[test]
fn claim_does_not_depend_on_where_the_project_is_checked_out() {
    let compose = mounting("'./db:/a', '../shared:/b', '~/cache:/c'");
    let deploy = |directory: &str| {
        let mut fixture = Fixture::new("");
        fixture.options.working_directory = format!("{directory}/shop").into();
        fixture.options.environment.insert("HOME".to_owned(), directory.to_owned());
        fixture.with("compose.yaml", &compose).deploy().pod("web")
    };
    assert_eq!(deploy("/home/a"), deploy("/srv/ci/b"));
}

#[test]
fn renamed_volume_is_refused_and_the_advice_keeps_its_data() {
    let mut fixture = Fixture::new(&named("old", ""));
    fixture.deploy();
    for compose in [named("new", ""), mounting("'./db:/data'"), mounting("/data")] {
        fixture = fixture.with("compose.yaml", &compose);
        assert!(
            fixture
                .error()
                .contains("/data would start empty, but has its data in claim old (volume old)")
        );
    }
    fixture = fixture.with("compose.yaml", &named("new", "{external: true, name: old}"));
    assert_eq!(find_claim(&fixture.deploy(), "/data").unwrap(), "old data");
    fixture.settings.allows_empty_volumes = true;
    assert_eq!(
        find_claim(&fixture.with("compose.yaml", &named("new", "")).deploy(), "/data").unwrap(),
        "new data"
    );
}

#[test]
fn foreign_claim_is_used_only_as_an_external_volume_and_at_its_root() {
    let mut fixture = Fixture::new(&named("db", "{external: true}"));
    assert!(fixture.error().contains("the external claim db does not exist"));
    fixture
        .settings
        .existing
        .as_mut()
        .unwrap()
        .claims
        .push(serde_json::from_value(json!({"metadata": {"name": "db"}})).unwrap());
    let stack = fixture.deploy();
    assert_eq!(find_claim(&stack, "/data").unwrap(), "db /");
    assert_eq!(stack.all(CLAIM).len(), 0);
    assert!(
        fixture
            .with("compose.yaml", &named("db", ""))
            .error()
            .contains("does not belong to this stack")
    );
}

#[test]
fn claim_grows_only_on_request_and_never_shrinks() {
    let mut fixture = Fixture::new(&named("db", ""));
    fixture.deploy();
    fixture.settings.volume_size_bytes = 9 << 30;
    for (definition, expected) in
        [("", "1Gi"), ("{x-podium: {size: 100m}}", "1Gi"), ("{x-podium: {size: 3g}}", "3Gi")]
    {
        fixture = fixture.with("compose.yaml", &named("db", definition));
        assert_eq!(
            fixture.deploy().find(CLAIM, "db")["spec"]["resources"]["requests"]["storage"],
            expected
        );
    }
}

#[test]
fn claims_that_services_connect_are_bound_together() {
    let compose = "services:\n  a: {image: a, volumes: ['x:/x']}\n  b: {image: a, volumes: ['x:/x', 'y:/y']}\n  c: {image: a, volumes: ['z:/z']}\n\
                   volumes: {x: , y: , z: }";
    let stack = Fixture::new(compose).deploy();
    assert_eq!(
        ["a", "b", "c"].map(|name| stack.pod(name)["spec"]["volumes"].as_array().unwrap().len()),
        [2, 2, 1]
    );
}

#[test]
fn shared_volume_binds_no_services_together_and_keeps_its_mode() {
    let compose = |definition| {
        format!(
            "services:\n  a: {{image: a, volumes: ['x:/x', 'y:/y']}}\n  b: {{image: a, volumes: ['x:/x', 'z:/z']}}\n\
             volumes: {{x: {definition}, y: , z: }}"
        )
    };
    let mut fixture = Fixture::new(&compose("{x-podium: {shared: true}}"));
    for definition in ["{x-podium: {shared: true}}", "{}"] {
        fixture = fixture.with("compose.yaml", &compose(definition));
        let stack = fixture.deploy();
        let spec = &stack.find(CLAIM, "x")["spec"];
        assert_eq!(spec["accessModes"], json!(["ReadWriteMany"]));
        assert_eq!(spec["storageClassName"], "replicated");
        assert_eq!(stack.pod("a")["spec"]["volumes"].as_array().unwrap().len(), 2);
    }
    fixture = fixture.with("compose.yaml", &compose("{x-podium: {shared: false}}"));
    assert!(fixture.error().contains("another access mode"));
}

#[test]
fn large_directory_gets_a_claim_that_holds_it_even_if_it_is_read_only() {
    for mount in ["'./db:/db'", "'./db:/db:ro'"] {
        let mut fixture = Fixture::new(&mounting(mount)).with("db/table", &"x".repeat(17 << 20));
        fixture.settings.volume_size_bytes = 16 << 20;
        for _ in 0..2 {
            let stack = fixture.deploy();
            assert_eq!(stack.all(CLAIM)[0]["spec"]["resources"]["requests"]["storage"], "128Mi");
            assert_eq!(stack.bind_mounts.len(), 1);
        }
        let existing = fixture.settings.existing.take();
        assert!(fixture.error().contains("has more than 16 MiB"));
        fixture.settings.existing = existing;
        assert_eq!(fixture.with("db/table", "small").deploy().bind_mounts.len(), 1);
    }
}

#[test]
fn mount_does_not_leave_its_claim_unless_asked() {
    let scaled = "services:\n  web: {image: app, scale: 2, volumes: [/data]}";
    for (before, after) in
        [("'./db:/data'", mounting("'./db:/data:ro'")), ("/data", scaled.to_owned())]
    {
        let mut fixture = Fixture::new(&mounting(before)).with("db/table", "seed");
        fixture.deploy();
        fixture = fixture.with("compose.yaml", &after);
        assert!(fixture.error().contains("/data would no longer have the data in claim"));
        fixture.settings.allows_empty_volumes = true;
        assert_eq!(find_claim(&fixture.deploy(), "/data"), None);
    }
}

#[test]
fn service_cannot_join_volumes_that_are_on_two_machines() {
    let apart = "volumes: {x: , y: }\nservices:\n  a: {image: a, volumes: ['x:/x']}\n  b: {image: a, volumes: ['y:/y']}\n";
    let joined = format!("{apart}  backup: {{image: a, volumes: ['x:/x:ro', 'y:/y:ro']}}");
    for (nodes, is_accepted) in [(["n1", "n1"], true), (["n1", "n2"], false)] {
        let mut fixture = Fixture::new(apart);
        fixture.deploy();
        for (claim, node) in
            fixture.settings.existing.as_mut().unwrap().claims.iter_mut().zip(nodes)
        {
            let annotations = claim.metadata.annotations.as_mut().unwrap();
            annotations
                .insert(podium_types::storage::PROVISIONER.into(), "local.podium.dev".into());
            annotations.insert(podium_types::storage::SELECTED_NODE.into(), node.into());
        }
        assert!(fixture.translate().is_ok());
        assert_eq!(fixture.with("compose.yaml", &joined).translate().is_ok(), is_accepted);
    }
}

/// Deploys `web` after a node has reported that its image declares `VOLUME /data`.
fn deploy_with_image_volume(compose: &str) -> Fixture {
    let mut fixture = Fixture::new(compose);
    fixture.settings.image_volumes.insert("web".to_owned(), ["/data".to_owned()].into());
    fixture.deploy();
    fixture
}

#[test]
fn images_volume_keeps_its_claim_until_a_node_reports_otherwise() {
    let listed = |stack: &Stack| {
        stack.pod("web")["metadata"]["annotations"]["podium.dev/image-volumes"].take()
    };
    let mut fixture = deploy_with_image_volume(&mounting(""));
    let stack = fixture.deploy();
    assert_eq!(listed(&stack), r#"["/data"]"#);
    let claim = find_claim(&stack, "/data").unwrap();

    fixture.settings.image_volumes.insert("web".to_owned(), [].into());
    assert_eq!(find_claim(&fixture.translate().unwrap(), "/data"), None);

    fixture.settings.image_volumes.clear();
    let explicit = fixture.with("compose.yaml", &mounting("/data")).deploy();
    assert_eq!(listed(&explicit), "[]");
    assert_eq!(find_claim(&explicit, "/data").unwrap(), claim);
}

#[test]
fn images_volume_is_not_left_behind_unless_asked() {
    for compose in [
        named("db", ""),
        "services:\n  renamed: {image: app}".to_owned(),
        "services:\n  web: {image: app, scale: 2}".to_owned(),
        "services:\n  web: {image: app, deploy: {update_config: {order: start-first}}}".to_owned(),
    ] {
        let fixture = deploy_with_image_volume(&mounting("")).with("compose.yaml", &compose);
        assert!(fixture.error().contains("in claim web--data-"), "{compose}");
    }
}

#[test]
fn volumes_from_shares_the_images_volume() {
    let compose =
        "services:\n  web: {image: app}\n  backup: {image: app, volumes_from: ['web:ro']}";
    let stack = deploy_with_image_volume(compose).deploy();
    assert_eq!(stack.pod("backup")["spec"]["volumes"], stack.pod("web")["spec"]["volumes"]);
    assert_eq!(stack.all(CLAIM).len(), 1);
}

#[test]
fn other_directory_of_a_claim_does_not_take_the_place_of_data() {
    for (before, after, is_accepted) in [
        ("'./var:/all', './var/db:/db'", "'./var:/all', './var/pg:/db'", false),
        ("'./var:/srv'", "'./var/db:/srv'", false),
        ("'./db:/var/lib/db'", "'./lib:/var/lib'", false),
        ("'./var:/srv'", "'./var/db:/srv/db'", true),
        ("'./var:/all', './var/db:/db'", "'./var:/all', './var/db:/old', './var/pg:/db'", true),
    ] {
        let mut fixture = Fixture::new(&mounting(before));
        fixture.deploy();
        fixture = fixture.with("compose.yaml", &mounting(after));
        assert_eq!(fixture.translate().is_ok(), is_accepted, "{after}");
        fixture.settings.allows_empty_volumes = true;
        fixture.deploy();
        fixture.settings.allows_empty_volumes = false;
        fixture.deploy();
    }
}

#[test]
fn volume_of_an_inactive_service_is_not_taken_for_a_renamed_one() {
    let compose = "services:\n  a: {image: a, profiles: [a], volumes: ['./a:/data']}\n  b: {image: a, profiles: [b], volumes: ['./b:/data']}";
    let mut fixture = Fixture::new(compose);
    for profile in ["a", "b"] {
        fixture.options.profiles = vec![profile.to_owned()];
        assert_eq!(fixture.deploy().all(CLAIM).len(), 1);
    }
}

#[test]
fn file_in_a_written_directory_comes_from_its_claim() {
    let mut fixture = Fixture::new(&mounting("'./certs:/certs', './certs/site.pem:/site.pem:ro'"));
    for content in ["first", "second"] {
        fixture = fixture.with("certs/site.pem", content);
        assert!(find_claim(&fixture.deploy(), "/site.pem").unwrap().ends_with(" data/site.pem"));
    }
}

#[test]
fn task_keeps_its_revision_when_a_neighbour_gets_a_volume() {
    let compose = "volumes: {x: }\nservices:\n  task: {image: a, restart: 'no', volumes: ['x:/x']}\n  web: {image: app, volumes: ['x:/x']}";
    let before = Fixture::new(compose).deploy();
    let after = deploy_with_image_volume(compose).deploy();
    assert_eq!(after.pod("task")["spec"]["volumes"].as_array().unwrap().len(), 2);
    assert_eq!(after.pod("task")["metadata"], before.pod("task")["metadata"]);
}

#[test]
fn copy_of_a_claim_is_mounted_like_its_origin_or_refused() {
    let mount_copy = |kind: &str, origin: &str, extension: &str| {
        let mut fixture = Fixture::new(&named("db", ""));
        fixture.deploy();
        let copy = json!({"metadata": {"name": "copy"}, "spec": {"dataSource": {"kind": kind, "name": origin}}});
        fixture
            .settings
            .existing
            .as_mut()
            .unwrap()
            .claims
            .push(serde_json::from_value(copy).unwrap());
        let compose = named("db", &format!("{{external: true, name: copy, {extension}}}"));
        fixture
            .with("compose.yaml", &compose)
            .translate()
            .map(|stack| find_claim(&stack, "/data").unwrap())
    };
    assert_eq!(mount_copy(CLAIM, "db", "").unwrap(), "copy data");
    for (kind, origin) in [(CLAIM, "gone"), (CLAIM, "copy"), ("VolumeSnapshot", "db")] {
        assert!(mount_copy(kind, origin, "").unwrap_err().contains("layout is unknown"));
        assert_eq!(mount_copy(kind, origin, "x-podium: {directory: data}").unwrap(), "copy data");
        assert_eq!(mount_copy(kind, origin, "x-podium: {directory: .}").unwrap(), "copy /");
    }
}

#[test]
fn claim_of_a_file_is_mounted_as_that_file_when_it_is_external() {
    let mut fixture = Fixture::new(&mounting("'./app.db:/data'")).with("app.db", "");
    let claim = find_claim(&fixture.deploy(), "/data").unwrap();
    let name = claim.split(' ').next().unwrap();
    let compose = named("db", &format!("{{external: true, name: {name}}}"));
    assert_eq!(
        find_claim(&fixture.with("compose.yaml", &compose).deploy(), "/data").unwrap(),
        claim
    );
}

#[test]
fn external_volume_of_an_inactive_service_is_known() {
    let compose = "volumes: {db: {external: true}}\nservices:\n  web: {image: a}\n  tool: {image: a, profiles: [x], volumes: ['db:/db']}";
    assert_eq!(Fixture::new(compose).deploy().external_claims, ["db".to_owned()].into());
}

/// Sets or removes an annotation of the first existing claim, and returns that claim's name.
fn annotate_claim(fixture: &mut Fixture, key: &str, value: Option<&str>) -> String {
    let metadata = &mut fixture.settings.existing.as_mut().unwrap().claims[0].metadata;
    let annotations = metadata.annotations.as_mut().unwrap();
    match value {
        Some(value) => annotations.insert(key.to_owned(), value.to_owned()),
        None => annotations.remove(key),
    };
    metadata.name.clone().unwrap()
}

#[test]
fn invalid_targets_are_refused_until_they_are_removed() {
    const KEY: &str = "podium.dev/stack-targets";
    for value in ["", "{\"data\":", "[]", "{\"data\":\"/data\"}"] {
        for volume in ["'./old:/data'", "'./renamed:/data'"] {
            let mut fixture = Fixture::new(&mounting("'./old:/data'"));
            fixture.deploy();
            let claim = annotate_claim(&mut fixture, KEY, Some(value));
            fixture = fixture.with("compose.yaml", &mounting(volume));
            let error = fixture.error();
            assert_eq!(error.lines().count(), 1, "{error}");
            assert!(error.contains(&format!("claim {claim} has an invalid annotation {KEY}")));
            assert!(error.contains(&format!("`kubectl annotate -n shop pvc {claim} {KEY}-`")));
            annotate_claim(&mut fixture, KEY, None);
            fixture.deploy();
        }
    }
}

#[test]
fn invalid_source_does_not_replace_data_with_the_projects_files() {
    const KEY: &str = "podium.dev/stack-source";
    let mut fixture = Fixture::new(&mounting("'./certs:/certs'")).with("certs/site.pem", "first");
    fixture.deploy();
    let claim = annotate_claim(&mut fixture, KEY, Some("damaged"));
    let error = fixture.with("compose.yaml", &mounting("'./certs:/certs:ro'")).error();
    assert!(error.contains(&format!("claim {claim} has an invalid annotation {KEY}")), "{error}");
}
