//! Tests of machine config selection across reboots. Each config is identified by its hostname.

use std::path::Path;

use super::*;

const LIMIT: Duration = Duration::from_secs(40);

fn written(name: &str) -> ParsedConfig {
    let text = format!(
        "apiVersion: podium.dev/v1
kind: MachineConfig
cluster:
  name: demo
  token: AAECAwQFBgcICQoLDA0ODw
  adminKey: MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==
machine: {{hostname: {name}}}"
    );
    ParsedConfig::read(text).expect("a good config")
}

fn boot(state: &Path, offered: Option<(ConfigSource, &str)>, encrypted: bool) -> ActiveConfig {
    let mut config =
        ActiveConfig { stored: PersistedConfig(state.to_owned()), ..ActiveConfig::default() };
    if let Some((source, name)) = offered {
        config.take(written(name), source);
    }
    config.reconcile_with_stored(encrypted, None);
    config
}

fn name(config: &ActiveConfig) -> &str {
    config.get().and_then(|config| config.machine.hostname.as_deref()).unwrap_or("none")
}

/// Returns a machine that booted with the external config `first` and has had `second` in try mode since uptime 1 s.
fn trying(state: &Path) -> ActiveConfig {
    let mut config = boot(state, Some((ConfigSource::Esp, "first")), false);
    config.schedule_try(Duration::ZERO, written("second"), LIMIT);
    assert!(!config.tick(Duration::ZERO) && name(&config) == "first");
    assert!(config.keep(&written("second").digest()).is_err(), "nobody has seen it work");
    assert!(config.tick(ACTIVATION_DELAY) && name(&config) == "second");
    config
}

#[test]
fn unconfirmed_config_rolls_back_on_timeout_or_reboot() {
    let state = tempfile::tempdir().expect("a folder");
    let mut config = trying(state.path());
    assert!(!config.tick(LIMIT) && config.tick(ACTIVATION_DELAY + LIMIT));
    assert_eq!((name(&config), config.next_wake(), config.status.on_trial), ("first", None, false));
    let late = config.keep(&written("second").digest()).expect_err("too late").to_string();
    assert!(late.ends_with("it was not confirmed within 40 s"), "{late}");

    drop(trying(state.path()));
    let config = boot(state.path(), None, false);
    assert_eq!(name(&config), "first");
    assert!(config.status.undone.is_some_and(|why| why.contains("has rebooted")));
    assert_eq!(boot(state.path(), None, false).status.undone, None);
}

#[test]
fn config_that_was_corrected_before_the_installation_is_not_replaced_by_its_source() {
    let state = tempfile::tempdir().expect("a folder");
    let mut config = ActiveConfig {
        stored: PersistedConfig(state.path().to_owned()),
        ..ActiveConfig::default()
    };
    config.take(written("refused"), ConfigSource::NoCloud);
    config.take(written("refused-again"), ConfigSource::Maintenance);
    config.take(written("corrected"), ConfigSource::Maintenance);
    config.reconcile_with_stored(false, None);
    for (offered, expected) in [("refused", "corrected"), ("edited", "edited")] {
        assert_eq!(
            name(&boot(state.path(), Some((ConfigSource::NoCloud, offered)), false)),
            expected
        );
    }
}

#[test]
fn confirmed_config_persists_until_external_config_changes() {
    let state = tempfile::tempdir().expect("a folder");
    let mut config = trying(state.path());
    for _ in 0..2 {
        config.keep(&written("second").digest()).expect("confirmed");
    }
    assert!(!config.tick(LIMIT * 2));
    for (offered, expected) in [("first", "second"), ("third", "third"), ("first", "first")] {
        let config = boot(state.path(), Some((ConfigSource::Esp, offered)), false);
        assert_eq!((name(&config), config.status.undone.as_ref()), (expected, None));
    }
}

#[test]
fn stored_config_is_not_replaced_from_untrusted_sources() {
    let state = tempfile::tempdir().expect("a folder");
    assert!(boot(state.path(), None, false).is_missing());
    assert_eq!(name(&boot(state.path(), Some((ConfigSource::Medium, "own")), true)), "own");
    let strangers = [
        (ConfigSource::Maintenance, false),
        (ConfigSource::Medium, false),
        (ConfigSource::Esp, true),
        (ConfigSource::FwCfg, true),
    ];
    for (source, encrypted) in strangers {
        assert_eq!(name(&boot(state.path(), Some((source, "theirs")), encrypted)), "own");
    }
    PersistedConfig(state.path().to_owned()).save("of: a later version").expect("written");
    for (source, encrypted) in strangers {
        let config = boot(state.path(), Some((source, "theirs")), encrypted);
        assert!(name(&config) == "none" && !config.is_missing());
    }
}

#[test]
fn legacy_config_is_accepted_only_if_already_stored() {
    let machine = "old, state: {disk: /dev/vdb}, network: {address: 10.96.0.10/24}";
    let text = written("old").text.replace("old}", &format!("{machine}}}"));
    let state = tempfile::tempdir().expect("a folder");
    let kept = || PersistedConfig(state.path().to_owned());
    let boot_with_offer = || {
        let mut config = ActiveConfig { stored: kept(), ..ActiveConfig::default() };
        config.offer(ConfigSource::Esp, text.clone());
        assert_eq!(config.state_disk(), Some("/dev/vdb"));
        config.reconcile_with_stored(false, None);
        (name(&config).to_owned(), config.status.problems.len())
    };
    assert_eq!(boot_with_offer(), ("none".to_owned(), 1));
    kept().save_external(&text, &text).expect("written");
    assert_eq!(boot_with_offer(), ("old".to_owned(), 0));
    assert_eq!(name(&boot(state.path(), None, false)), "old");
}

#[test]
fn external_config_cannot_change_an_immutable_field_of_a_member() {
    let state = tempfile::tempdir().unwrap();
    let mut config = boot(state.path(), Some((ConfigSource::FwCfg, "old")), false);
    config.take(written("new"), ConfigSource::FwCfg);
    config.reconcile_with_stored(false, Some("old"));
    assert_eq!((name(&config), config.status().problems.len()), ("old", 1));
}

#[test]
fn external_config_may_widen_but_not_narrow_the_api_rule_of_a_member() {
    let state = tempfile::tempdir().unwrap();
    let boot_with = |network: &str| {
        let rule = format!("cluster:\n  firewall: {{apiFrom: [{network}]}}");
        let text = written("a").text.replace("cluster:", &rule);
        let stored = PersistedConfig(state.path().to_owned());
        let mut config = ActiveConfig { stored, ..ActiveConfig::default() };
        config.offer(ConfigSource::NoCloud, text);
        config.reconcile_with_stored(false, Some("a"));
        let sources = config::diff::list_api_sources(config.get().unwrap());
        (sources[0].to_string(), config.status().problems.len())
    };
    assert_eq!(boot_with("192.0.2.0/25"), ("192.0.2.0/25".to_owned(), 0));
    assert_eq!(boot_with("192.0.2.0/26"), ("192.0.2.0/25".to_owned(), 1));
    assert_eq!(boot_with("192.0.2.0/24"), ("192.0.2.0/24".to_owned(), 0));
}

/// A machine of an earlier release got the same user data from the metadata service, and may have changed it since.
#[test]
fn config_drive_does_not_replace_the_stored_config() {
    let state = tempfile::tempdir().unwrap();
    boot(state.path(), Some((ConfigSource::Maintenance, "stored")), false);
    let config = boot(state.path(), Some((ConfigSource::ConfigDrive, "drive")), false);
    assert_eq!(name(&config), "stored");
}
