//! Adds, updates and removes clusters in the user's kubeconfig.
//!
//! A cluster `demo` becomes the cluster and user `podium-demo`, and the context `demo` if that name is free. Other entries, the file mode
//! and symlinks are preserved; comments are lost, as with kubectl. The file is replaced atomically under kubectl's lock.
//!
//! A local cluster records the files that it was merged into, and `up` and `down` change only those.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_client::kubeconfig::{self, Context, PREFIX, entry, home_file, named_files, parse, pem};
use podium_local_cluster::layout::Layout;
use serde_json::{Value, json};

use crate::progress;

const LISTS: [&str; 2] = ["clusters", "users"];
/// The kubeconfig field with a cluster's CA bundle.
pub(crate) const AUTHORITY: &str = "certificate-authority-data";
/// The extension that marks a local cluster. A loopback address is not enough, because tunnels use one too.
const RIG: &str = "podium.dev/rig";
/// Lock timeout. The holder only writes one small file.
const LOCK_LIMIT: Duration = Duration::from_secs(5);
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// Returns a cluster's entry name in the user's kubeconfig.
fn name(cluster: &str) -> String {
    format!("{PREFIX}{cluster}")
}

/// Chooses the destination: the named file, the first in `$KUBECONFIG`, or `~/.kube/config`. Files that a local cluster in `dir`
/// regenerates are skipped.
pub(crate) fn target(named: Option<&Path>, dir: &Path) -> anyhow::Result<PathBuf> {
    let rigs = dir.join("clusters").canonicalize().ok();
    let is_of_rig = |file: &PathBuf| {
        let file = file.canonicalize().or_else(|_| std::path::absolute(file));
        rigs.as_ref().zip(file.ok()).is_some_and(|(rigs, file)| file.starts_with(rigs))
    };
    let listed = || named_files().into_iter().find(|file| !is_of_rig(file));
    let file = named.map(Path::to_owned).or_else(listed).or_else(home_file);
    Ok(std::path::absolute(
        file.context("cannot determine the home directory: pass --kubeconfig FILE")?,
    )?)
}

/// Adds a cluster, makes it the current context, and returns the context name.
pub(crate) fn add(file: &Path, context: &Context, rig: Option<&Layout>) -> anyhow::Result<String> {
    let mut name = String::new();
    if let Some(rig) = rig.filter(|rig| !noted(rig).iter().any(|noted| noted == file)) {
        let mut notes = File::options().append(true).create(true).open(notes(rig))?;
        writeln!(notes, "{}", file.display())?;
    }
    let context = if rig.is_some() { as_rig(context) } else { context.clone() };
    edit(file, |config| {
        name = put(config, &context)?;
        config["current-context"] = json!(name);
        Ok(())
    })?;
    if fs::metadata(file)?.mode() & 0o044 != 0 {
        progress::note(format!(
            "other users can read the admin key; run chmod 600 {}",
            file.display()
        ));
    }
    Ok(name)
}

/// Returns the confirmation message for a merge.
pub(crate) fn added(file: &Path, context: &str) -> String {
    format!("{} has the context {context}, and it is the current one", file.display())
}

/// Removes a cluster and returns whether it was present.
pub(crate) fn remove(file: &Path, cluster: &str) -> anyhow::Result<bool> {
    let take = |config: &mut Value| {
        take_out(config, &name(cluster));
        Ok(())
    };
    Ok(file.exists() && edit(file, take)?)
}

/// Updates a restarted local cluster's port in the files that still contain it.
pub(crate) fn renew(rig: &Layout) -> anyhow::Result<()> {
    where_merged(rig, |config, context| put(config, &as_rig(context)).map(drop)).map(drop)
}

/// Removes a local cluster from all files that contain it, and returns them.
pub(crate) fn forget(rig: &Layout) -> anyhow::Result<Vec<PathBuf>> {
    where_merged(rig, |config, context| {
        take_out(config, &name(&context.name));
        Ok(())
    })
}

/// Replaces the CA of `old`, and the credentials of users with its key, with those of `new`. Returns the changed files.
pub(crate) fn follow(
    files: &[PathBuf],
    old: &Context,
    new: &Context,
) -> anyhow::Result<Vec<PathBuf>> {
    let old_key = read_key(&old.user);
    follow_keys(files, old, new, &|key| Some(key) == old_key.as_deref())
}

/// Like [`follow`], for all users of the cluster whose key is selected by `is_replaced`.
pub(crate) fn follow_keys(
    files: &[PathBuf],
    old: &Context,
    new: &Context,
    is_replaced: &dyn Fn(&str) -> bool,
) -> anyhow::Result<Vec<PathBuf>> {
    let read = |file: &PathBuf| {
        let config = parse(&fs::read_to_string(file).ok()?).ok()?;
        Some((std::path::absolute(file).ok()?, config))
    };
    let all: Vec<(PathBuf, Value)> = files.iter().filter_map(read).collect();
    let found = |kind: &str, is_it: &dyn Fn(&str, &Value) -> bool| {
        let of = |(file, config): &(PathBuf, Value)| {
            let listed = config[format!("{kind}s")].as_array().into_iter().flatten();
            let entries = listed.filter_map(|it| it["name"].as_str()).filter_map(|name| {
                Some((file.clone(), name.to_owned(), entry(file, config, kind, name)?))
            });
            entries.filter(|(_, name, it)| is_it(name, it)).collect::<Vec<_>>()
        };
        all.iter().flat_map(of).collect::<Vec<_>>()
    };
    // A context, its cluster and its user may each be in a file of their own.
    let holders = found("user", &|_, user| read_key(user).is_some_and(|key| is_replaced(&key)));
    let own_contexts =
        found("context", &|_, context| holders.iter().any(|(_, user, _)| context["user"] == *user));
    // After an immediate CA rotation no root is shared, but the key and the name or address still are.
    let clusters = found("cluster", &|entry_name, cluster| {
        let is_alike = entry_name == name(&old.name) || cluster["server"] == old.cluster["server"];
        is_same(cluster, &old.cluster)
            || (is_alike
                && own_contexts.iter().any(|(.., context)| context["cluster"] == entry_name))
    });
    let contexts =
        found("context", &|_, it| clusters.iter().any(|(_, name, _)| it["cluster"] == *name));
    let mut users = holders;
    users.retain(|(_, user, _)| {
        new.user != old.user && contexts.iter().any(|(.., context)| context["user"] == *user)
    });
    let authority = json!({AUTHORITY: new.cluster[AUTHORITY]});
    let clusters = clusters
        .into_iter()
        .filter(|(.., it)| !roots(it).is_empty() && roots(it) != roots(&new.cluster));
    let clusters = clusters.map(|(file, name, _)| (file, "cluster", name, &authority));
    let users = users.into_iter().map(|(file, name, _)| (file, "user", name, &new.user));
    let mut changed = Vec::new();
    for (file, kind, name, fields) in clusters.chain(users) {
        let set = |config: &mut Value| {
            set_data(config, kind, &name, fields);
            Ok(())
        };
        if edit(&file, set)? && !changed.contains(&file) {
            changed.push(file);
        }
    }
    Ok(changed)
}

fn read_key(user: &Value) -> Option<String> {
    pem(user, "client-key").ok().flatten()
}

/// Sets an entry's `*-data` fields and removes the corresponding file paths.
fn set_data(config: &mut Value, kind: &str, name: &str, fields: &Value) {
    let mut all = config[format!("{kind}s")].as_array_mut().into_iter().flatten();
    let Some(entry) = all.find(|it| it["name"] == name).and_then(|it| it[kind].as_object_mut())
    else {
        return;
    };
    for (field, value) in fields.as_object().into_iter().flatten() {
        entry.remove(field.trim_end_matches("-data"));
        entry.insert(field.clone(), value.clone());
    }
}

/// Returns whether two entries share a root CA, which identifies a cluster even during CA rotation.
fn is_same(one: &Value, other: &Value) -> bool {
    let others = roots(other);
    roots(one).iter().any(|root| others.contains(root))
}

fn roots(cluster: &Value) -> Vec<String> {
    let text = pem(cluster, "certificate-authority").ok().flatten().unwrap_or_default();
    let each =
        text.split("-----END CERTIFICATE-----").map(|it| it.replace(char::is_whitespace, ""));
    each.filter(|it| !it.is_empty()).collect()
}

/// Reads a local cluster's own kubeconfig.
pub(crate) fn context_of(rig: &Layout) -> anyhow::Result<Context> {
    Ok(Context { name: rig.name().to_owned(), ..kubeconfig::read(&[rig.kubeconfig()], None)? })
}

/// Edits each recorded file whose entry still belongs to the local cluster, and returns the changed files.
fn where_merged(
    rig: &Layout,
    change: fn(&mut Value, &Context) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<PathBuf>> {
    let mut changed = Vec::new();
    for file in noted(rig).into_iter().filter(|file| file.exists()) {
        let context = context_of(rig)?;
        let if_ours = |config: &mut Value| {
            let there = cluster(config, &name(rig.name()));
            let is_ours = there.is_some_and(|it| is_same(it, &context.cluster));
            if is_ours { change(config, &context) } else { Ok(()) }
        };
        if edit(&file, if_ours)? {
            changed.push(file);
        }
    }
    Ok(changed)
}

fn notes(rig: &Layout) -> PathBuf {
    rig.cluster().join("merged")
}

/// Returns the files that a local cluster was merged into.
pub(crate) fn noted(rig: &Layout) -> Vec<PathBuf> {
    fs::read_to_string(notes(rig)).unwrap_or_default().lines().map(PathBuf::from).collect()
}

fn cluster<'a>(config: &'a Value, name: &str) -> Option<&'a Value> {
    Some(&config["clusters"].as_array()?.iter().find(|it| it["name"] == name)?["cluster"])
}

fn is_rig(cluster: &Value) -> bool {
    cluster["extensions"].as_array().is_some_and(|all| all.iter().any(|it| it["name"] == RIG))
}

fn as_rig(context: &Context) -> Context {
    let mut context = context.clone();
    let mut all = context.cluster["extensions"].as_array().cloned().unwrap_or_default();
    all.retain(|it| it["name"] != RIG);
    all.push(json!({"name": RIG, "extension": {"rig": true}}));
    context.cluster["extensions"] = all.into();
    context
}

/// Inserts the context and returns its name. A different cluster of that name is overwritten only if it is local, because the file may hold
/// the last copy of its key.
fn put(config: &mut Value, context: &Context) -> anyhow::Result<String> {
    let name = name(&context.name);
    let may_go = |there: &Value| is_rig(there) || is_same(there, &context.cluster);
    ensure!(
        cluster(config, &name).is_none_or(may_go),
        "{name} is another cluster in this kubeconfig: choose a different --name, or run `podium kubeconfig --remove \
         --name {}`; if its CA was replaced, run `podium key rotate kubeconfig` with these options",
        context.name
    );
    let new = context.document(&name, &name);
    for list in LISTS {
        let mut all = config[list].as_array().cloned().unwrap_or_default();
        match all.iter_mut().find(|it| it["name"] == name) {
            Some(old) => *old = new[list][0].clone(),
            None => all.push(new[list][0].clone()),
        }
        config[list] = all.into();
    }
    for field in ["apiVersion", "kind"] {
        config[field] = new[field].clone();
    }
    let mut contexts = config["contexts"].as_array().cloned().unwrap_or_default();
    let ours = &new["contexts"][0]["context"];
    // The user may have renamed the context or set its namespace.
    let is_ours =
        |it: &&Value| ["cluster", "user"].iter().all(|field| it["context"][field] == ours[field]);
    if let Some(name) = contexts.iter().find(is_ours).and_then(|it| it["name"].as_str()) {
        return Ok(name.to_owned());
    }
    let free = [&context.name, &name]
        .into_iter()
        .find(|name| contexts.iter().all(|it| it["name"] != **name));
    let free = free.with_context(|| {
        format!(
            "the contexts {} and {name} belong to other clusters: choose another --name",
            context.name
        )
    })?;
    contexts.push(json!({"name": free, "context": ours}));
    config["contexts"] = contexts.into();
    Ok(free.clone())
}

fn take_out(config: &mut Value, name: &str) {
    for list in LISTS {
        if let Some(all) = config.get_mut(list).and_then(Value::as_array_mut) {
            all.retain(|it| it["name"] != name);
        }
    }
    let Some(contexts) = config.get_mut("contexts").and_then(Value::as_array_mut) else { return };
    let gone: Vec<Value> = contexts.extract_if(.., |it| it["context"]["cluster"] == name).collect();
    if gone.iter().any(|it| it["name"] == config["current-context"]) {
        config["current-context"] = json!("");
    }
}

/// Edits a kubeconfig under its lock, and returns whether it changed.
fn edit(
    file: &Path,
    change: impl FnOnce(&mut Value) -> anyhow::Result<()>,
) -> anyhow::Result<bool> {
    let edit = || -> anyhow::Result<bool> {
        let folder = file.parent().context("the kubeconfig path has no parent directory")?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let _lock = Lock::take(file)?;
        let text = if file.exists() { fs::read_to_string(file)? } else { String::new() };
        let before = parse(&text)?;
        let mut config = before.clone();
        change(&mut config)?;
        if config != before {
            replace(file, &written(&config, text.trim_start().starts_with('{')))?;
        }
        Ok(config != before)
    };
    edit().with_context(|| file.display().to_string())
}

/// Serializes a kubeconfig. Falls back to JSON, which is valid YAML, if YAML would not round-trip.
fn written(config: &Value, as_json: bool) -> String {
    let yaml = serde_saphyr::to_string(config).ok().filter(|_| !as_json);
    let yaml = yaml.filter(|yaml| parse(yaml).is_ok_and(|read| read == *config));
    yaml.unwrap_or_else(|| format!("{config:#}\n"))
}

/// Replaces a file atomically and durably. A new file is readable only by its owner.
fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let file = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let mut new = tempfile::NamedTempFile::new_in(
        file.parent().context("the kubeconfig path has no parent directory")?,
    )?;
    new.write_all(text.as_bytes())?;
    if let Ok(old) = fs::metadata(&file) {
        // Preserve the owner under sudo. Other users cannot chown, and do not need to.
        let _ = fchown(new.as_file(), Some(old.uid()), Some(old.gid()));
        new.as_file().set_permissions(old.permissions())?;
    }
    new.as_file().sync_all()?;
    Ok(new.persist(&file).map(drop)?)
}

/// kubectl's `<file>.lock`, which exists during a write.
struct Lock(PathBuf);

impl Lock {
    fn take(file: &Path) -> anyhow::Result<Self> {
        let path = file.with_added_extension("lock");
        let take = || match File::create_new(&path) {
            Ok(_) => Ok(Some(Self(path.clone()))),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
            Err(error) => Err(anyhow::Error::from(error)),
        };
        let taken = progress::during("waiting for the kubeconfig's lock", || {
            progress::until(LOCK_LIMIT, LOCK_PAUSE, take)
        });
        taken?.with_context(|| {
            format!(
                "the kubeconfig is locked; if no process is writing it, remove {}",
                path.display()
            )
        })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // The next writer reports a stale lock.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests;
