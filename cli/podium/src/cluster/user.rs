//! `podium user`: manages users with their own kubeconfigs.
//!
//! A user is a Person object plus one binding per role. The Person lists the user's groups. The certificate is valid
//! only while the Person exists, and the Person owns the bindings, so one deletion revokes everything.

mod groups;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use podium_client::credentials::NewKey;
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::{self, Context};
use podium_remedy::remedy;
use podium_views::RoleBinding;
use serde::Serialize;
use serde_json::{Value, json};

use super::kubeconfig::build_portable_context;
use super::objects::{PartialObject, WithJson};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const PEOPLE: &str = "/apis/podium.dev/v1/people";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// A removed user's name is free once the garbage collector has deleted the bindings.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a user and print their kubeconfig.
    Add(AddArgs),
    /// Give an existing user more roles or groups.
    Grant(GrantArgs),
    /// Take roles or groups from a user. Their kubeconfigs stay valid.
    Revoke(RevokeArgs),
    /// Issue another kubeconfig for a user. Earlier ones stay valid.
    Kubeconfig(KubeconfigArgs),
    /// List users with their roles and groups.
    List(ClusterArgs),
    /// Revoke a user's access immediately, including open connections.
    Remove(UserArgs),
}

/// Options that select an existing user.
#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    /// User name.
    #[arg(value_parser = parse_user_name)]
    user: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Options that select a user and roles.
#[derive(Debug, Args)]
pub(crate) struct GrantArgs {
    #[command(flatten)]
    person: UserArgs,
    /// ClusterRole to grant: view, edit, admin, cluster-admin or a custom one. Repeatable.
    #[arg(long = "role", required_unless_present = "groups")]
    roles: Vec<String>,
    /// Name of a group, as in role bindings. Repeatable.
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Namespace in which to grant the roles. Repeatable. Defaults to cluster-wide.
    #[arg(long = "namespace", short = 'n')]
    namespaces: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    #[command(flatten)]
    person: UserArgs,
    /// ClusterRole that `podium user` has granted. Repeatable.
    #[arg(long = "role", required_unless_present = "groups")]
    roles: Vec<String>,
    /// Name of a group, as in role bindings. Repeatable.
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Namespace in which to revoke the roles. Repeatable. Defaults to wherever the user has them.
    #[arg(long = "namespace", short = 'n', requires = "roles")]
    namespaces: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct KubeconfigArgs {
    #[command(flatten)]
    person: UserArgs,
    /// Default namespace of the kubeconfig.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    out: Destination,
}

/// Options of `podium user add`.
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    grant: GrantArgs,
    #[command(flatten)]
    out: Destination,
}

#[derive(Debug, Args)]
struct Destination {
    /// Write the kubeconfig to this file instead of printing it.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Replace that file if it exists.
    #[arg(long, requires = "out")]
    replace: bool,
}

/// A Person. [`groups::read`] reads its groups from the JSON.
type Person = WithJson<PartialObject>;

/// A row of `podium user list`.
#[derive(Serialize)]
struct UserRow<'a> {
    name: &'a str,
    roles: Vec<GrantedRole<'a>>,
    groups: Vec<String>,
    /// Whether the user is being deleted.
    removed: bool,
}

#[derive(Serialize)]
struct GrantedRole<'a> {
    role: &'a str,
    /// `None` for a cluster-wide role.
    namespace: Option<&'a str>,
}

fn format_binding_path(binding: &RoleBinding) -> String {
    let name = escaped(&binding.metadata.name);
    match binding.namespace() {
        Some(namespace) => format!("{RBAC}/namespaces/{namespace}/rolebindings/{name}"),
        None => format!("{RBAC}/clusterrolebindings/{name}"),
    }
}

impl Destination {
    fn check(&self) -> anyhow::Result<Option<&Path>> {
        if let Some(file) = &self.out
            && !self.replace
            && file.metadata().is_ok_and(|metadata| metadata.len() > 0)
        {
            anyhow::bail!(
                "--out: {} exists, and nothing was changed; choose another file, or pass --replace",
                file.display()
            );
        }
        Ok(self.out.as_deref())
    }
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Add(new) => add(&new.grant.person.cluster.api(dir)?, new),
        Command::Grant(options) => grant(&options.person.cluster.api(dir)?, options),
        Command::Revoke(options) => revoke(&options.person.cluster.api(dir)?, options),
        Command::Kubeconfig(KubeconfigArgs { person, namespace, out }) => issue_kubeconfig(
            &person.cluster.api(dir)?,
            &person.user,
            namespace.clone(),
            out.check()?,
        ),
        Command::List(cluster) => {
            let api = cluster.api(dir)?;
            let people = api.items_as(PEOPLE)?;
            let bindings = list_bindings(&api)?;
            let rows = build_rows(&people, &bindings);
            if rows.is_empty() {
                progress::note("The cluster has no users.");
            }
            output::print_result(&json!({"users": rows}), format_rows(&rows))
        }
        Command::Remove(UserArgs { user, cluster }) => {
            let api = cluster.api(dir)?;
            remove(&api, user)?;
            warn_of_bindings(&api, user);
            progress::note(
                "ServiceAccount tokens that the user obtained stay valid until `podium key rotate service-account --now`. So do \
                 any users and join tokens that the user created: check `podium user list` and `podium token list`.",
            );
            output::print_result(&json!({"user": user}), format!("removed the user {user}"))
        }
    }
}

/// Adds an existing user to the groups, and binds them to the roles.
fn grant(api: &Api, options: &GrantArgs) -> anyhow::Result<()> {
    let GrantArgs { person: UserArgs { user: name, .. }, roles, groups, namespaces } = options;
    anyhow::ensure!(
        !roles.is_empty() || namespaces.is_empty(),
        "--namespace applies only to --role: a group has the same permissions for all its members"
    );
    check_roles(api, roles)?;
    let person = api.read_as(&format!("{PEOPLE}/{name}"))?;
    groups::join(api, &person, groups)?;
    bind(api, options, &person)?;
    let memberships = groups.iter().map(|group| format!("group {group}"));
    let granted: Vec<String> = roles.iter().cloned().chain(memberships).collect();
    output::print_result(
        &json!({"user": name, "roles": roles, "groups": groups}),
        format!("granted {} to {name}", granted.join(", ")),
    )
}

/// Removes a user from the groups, and deletes the user's own bindings of the roles.
fn revoke(api: &Api, options: &RevokeArgs) -> anyhow::Result<()> {
    let RevokeArgs { person: UserArgs { user: name, .. }, roles, groups, namespaces } = options;
    let bindings = if roles.is_empty() { Vec::new() } else { list_bindings(api)? };
    let is_selected = |binding: &&RoleBinding| {
        binding.metadata.is_owned_by("Person", name)
            && roles.contains(&binding.role_ref.name)
            && (namespaces.is_empty() || namespaces.contains(&binding.metadata.namespace))
    };
    let revoked: Vec<&RoleBinding> = bindings.iter().filter(is_selected).collect();
    let is_granted = |role: &&String| revoked.iter().any(|binding| binding.role_ref.name == **role);
    if let Some(role) = roles.iter().find(|role| !is_granted(role)) {
        return Err(ExitReason::NotFound.because(format!(
            "--role: this command has not granted {role} to {name} there, so nothing was changed; see `podium user list`"
        )));
    }
    if !groups.is_empty() {
        groups::leave(api, name, groups)?;
    }
    for binding in revoked {
        api.send("DELETE", &format_binding_path(binding), &Value::Null)?;
    }
    let mut changes = Vec::new();
    if !groups.is_empty() {
        changes.push(format!("removed {name} from {}", groups.join(", ")));
    }
    if !roles.is_empty() {
        warn_of_bindings(api, name);
        changes.push(format!("revoked {} from {name}", roles.join(", ")));
    }
    output::print_result(
        &json!({"user": name, "roles": roles, "groups": groups}),
        changes.join("; "),
    )
}

fn check_roles(api: &Api, roles: &[String]) -> anyhow::Result<()> {
    for role in roles {
        let response = api.get(&format!("{RBAC}/clusterroles/{}", escaped(role)))?;
        if response.status == 404 {
            return Err(ExitReason::NotFound.because(format!(
                "there is no role {role}; every cluster has view, edit, admin and cluster-admin"
            )));
        }
        api::json(&response).with_context(|| format!("read the role {role}"))?;
    }
    Ok(())
}

/// Creates the Person and its bindings, and issues a kubeconfig. If a step fails, the user is removed again.
fn add(api: &Api, AddArgs { grant, out }: &AddArgs) -> anyhow::Result<()> {
    let name = &grant.person.user;
    let out = out.check()?;
    check_roles(api, &grant.roles)?;
    let is_being_removed = || {
        api.read_as::<Person>(&format!("{PEOPLE}/{name}"))
            .is_ok_and(|person| person.metadata.is_terminating())
    };
    progress::until(REMOVAL_TIMEOUT, POLL_INTERVAL, || Ok((!is_being_removed()).then_some(())))?;
    warn_of_bindings(api, name);
    let mut person =
        json!({"apiVersion": "podium.dev/v1", "kind": "Person", "metadata": {"name": name}});
    if !grant.groups.is_empty() {
        person["spec"] = json!({"groups": grant.groups});
    }
    let response =
        api.request("POST", PEOPLE, "application/json", person.to_string().as_bytes())?;
    anyhow::ensure!(
        response.status != 409,
        remedy!(
            "the user {name} already exists: use `podium user grant {name} --role ROLE -n NAMESPACE` or `podium user kubeconfig {name}`",
            name
        )
    );
    let user = api::json(&response).with_context(|| format!("add {name}"))?;
    let user: Person = api::decode(&user)?;
    let outcome = groups::check_stored(&user, &grant.groups)
        .and_then(|()| bind(api, grant, &user))
        .and_then(|()| issue_kubeconfig(api, name, grant.namespaces.first().cloned(), out));
    outcome.inspect_err(|_| {
        // Clean up the partial user. A cleanup failure would have the same cause as the reported error.
        let _ = remove(api, name);
    })
}

fn list_bindings(api: &Api) -> anyhow::Result<Vec<RoleBinding>> {
    let mut bindings = api.items_as(&format!("{RBAC}/clusterrolebindings"))?;
    bindings.extend(api.items_as::<RoleBinding>(&format!("{RBAC}/rolebindings"))?);
    Ok(bindings)
}

/// Names the bindings that outlive the user, because `podium user` did not create them.
fn warn_of_bindings(api: &Api, name: &str) {
    let bindings = list_bindings(api).unwrap_or_else(|error| {
        progress::note(format!(
            "podium: warning: cannot check for other bindings of {name}: {error:#}"
        ));
        Vec::new()
    });
    for binding in &bindings {
        if binding.has_user(name) && !binding.metadata.is_owned_by("Person", name) {
            let scope = binding.namespace().unwrap_or("the whole cluster");
            progress::note(format!(
                "podium: warning: the binding {} gives any user named {name} the role {} in {scope}",
                binding.metadata.name, binding.role_ref.name
            ));
        }
    }
}

fn bind(api: &Api, grant: &GrantArgs, user: &Person) -> anyhow::Result<()> {
    let name = &grant.person.user;
    for role in &grant.roles {
        for (path, binding) in build_bindings(name, &user.metadata.uid, role, &grant.namespaces) {
            let existing = api
                .find_as::<RoleBinding>(&format!("{path}/{}", escaped(&format!("{name}:{role}"))));
            let is_granted = |binding: RoleBinding| {
                binding.has_user(name)
                    && binding.role_ref.name == *role
                    && binding.metadata.is_owned_by("Person", name)
            };
            // Without the permission to read the binding, its creation decides.
            if existing.ok().flatten().is_some_and(is_granted) {
                continue;
            }
            api.send("POST", &path, &binding)
                .with_context(|| format!("bind {name} to the role {role}"))?;
        }
    }
    Ok(())
}

/// Issues a certificate, and prints or writes its kubeconfig.
fn issue_kubeconfig(
    api: &Api,
    name: &str,
    namespace: Option<String>,
    out: Option<&Path>,
) -> anyhow::Result<()> {
    let NewKey { key_pem, request } = NewKey::make()?;
    let path = format!("{PEOPLE}/{name}/certificate");
    let response = api.request("POST", &path, "application/pkcs10", &request)?;
    let user =
        kubeconfig::user(&api::text(&response).context("issue the user's certificate")?, &key_pem);
    let context = Context {
        user,
        namespace,
        ..super::rotate::refresh_authority(api, build_portable_context(api))
    };
    let config = context.document(&context.name, name);
    let text = format!("{config:#}");
    let Some(file) = out else { return output::print_result(&config, text) };
    write_private(file, &text)?;
    let file = file.display().to_string();
    output::print_result(
        &json!({"user": name, "kubeconfig": file}),
        format!("{file} is {name}'s kubeconfig"),
    )
}

/// Returns the API path and manifest of each binding for a role.
fn build_bindings(
    name: &str,
    uid: &str,
    role: &str,
    namespaces: &[String],
) -> Vec<(String, Value)> {
    let binding = |kind: &str| {
        let owner = json!({
            "apiVersion": "podium.dev/v1", "kind": "Person", "name": name, "uid": uid,
            "blockOwnerDeletion": true,
        });
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind,
            "metadata": {"name": format!("{name}:{role}"), "ownerReferences": [owner]},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name}],
        })
    };
    if namespaces.is_empty() {
        return vec![(format!("{RBAC}/clusterrolebindings"), binding("ClusterRoleBinding"))];
    }
    let path = |namespace| format!("{RBAC}/namespaces/{}/rolebindings", escaped(namespace));
    namespaces.iter().map(|namespace| (path(namespace), binding("RoleBinding"))).collect()
}

/// Deletes a user. The name becomes available when the bindings are gone.
fn remove(api: &Api, name: &str) -> anyhow::Result<()> {
    let options = json!({"propagationPolicy": "Foreground"});
    let response = api.send("DELETE", &format!("{PEOPLE}/{name}"), &options);
    response.with_context(|| format!("remove {name}")).map(drop)
}

fn write_private(path: &Path, content: &str) -> anyhow::Result<()> {
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    crate::secret::replace(&path, |path| {
        std::fs::write(path, content).with_context(|| format!("write {}", path.display()))
    })
}

/// Lists users with their groups and their own roles.
fn build_rows<'a>(people: &'a [Person], bindings: &'a [RoleBinding]) -> Vec<UserRow<'a>> {
    let mut rows = Vec::new();
    for person in people {
        let name = &person.metadata.name;
        let roles = bindings
            .iter()
            .filter(|binding| binding.has_user(name))
            .map(|binding| GrantedRole {
                role: &binding.role_ref.name,
                namespace: binding.namespace(),
            })
            .collect();
        let removed = person.metadata.is_terminating();
        rows.push(UserRow { name, roles, groups: groups::read(person), removed });
    }
    rows
}

fn format_rows(users: &[UserRow<'_>]) -> String {
    let mut lines = String::new();
    for user in users {
        let roles = user.roles.iter().map(|GrantedRole { role, namespace }| match namespace {
            None => format!("{role} everywhere"),
            Some(namespace) => format!("{role} in {namespace}"),
        });
        let groups = user.groups.iter().map(|group| format!("group {group}"));
        let grants = roles.chain(groups).collect::<Vec<_>>().join(", ");
        let access = match grants.as_str() {
            _ if user.removed => "being removed",
            "" => "nothing",
            grants => grants,
        };
        lines += &format!("{:24} {access}\n", user.name);
    }
    lines
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a user name may contain only letters, digits and -._@+")]
struct InvalidUserName;

/// Validates that a user name needs no escaping in a URL path.
fn parse_user_name(text: &str) -> Result<String, InvalidUserName> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._@+".contains(&byte);
    let is_valid =
        (1..=253).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with('.');
    if is_valid { Ok(text.to_owned()) } else { Err(InvalidUserName) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_list_shows_roles_and_namespaces() {
        let users = ["anna", "bob", "carl"]
            .map(|name| api::decode(&json!({"metadata": {"name": name}})).unwrap());
        let in_cluster = build_bindings("anna", "1", "view", &[]);
        let in_namespaces =
            build_bindings("bob", "2", "edit", &["shop".to_owned(), "test".to_owned()]);
        let mut all: Vec<Value> =
            in_cluster.into_iter().chain(in_namespaces).map(|(_, binding)| binding).collect();
        all[1]["metadata"]["namespace"] = json!("shop");
        all[2]["metadata"]["namespace"] = json!("test");
        let expected = "\
anna                     view everywhere
bob                      edit in shop, edit in test
carl                     nothing
";
        assert_eq!(format_rows(&build_rows(&users, &api::decode_all(&all).unwrap())), expected);
    }

    #[test]
    fn user_name_cannot_escape_url_path() {
        for bad in ["", "a/b", "a b", "..", "a?b", "a%2fb"] {
            assert!(parse_user_name(bad).is_err(), "{bad:?}");
        }
        assert_eq!(parse_user_name("anna@example.com"), Ok("anna@example.com".to_owned()));
    }
}
