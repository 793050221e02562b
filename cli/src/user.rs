//! `podium user`: people with a kubeconfig of their own.
//!
//! A user is a Person object, which the certificate names and without which it is good for nothing, and a binding for each role. The
//! bindings belong to the Person, so all ends with one deletion.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use podium_qemu_tests::cluster::{Login, kubeconfig_for};
use podium_qemu_tests::credentials::NewKey;
use podium_qemu_tests::node_api::{Answer, Https};
use serde_json::{Value, json};

use crate::objects::{items, text};
use crate::voters::{Api, Where, api, connect};

const PEOPLE: &str = "/apis/podium.dev/v1/people";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Let a person in, and print their kubeconfig.
    Add(New),
    /// Show who is let in, and what they may do.
    List(Where),
    /// End a person's access at once, open connections too.
    Remove(Person),
}

/// A person that there is.
#[derive(Debug, Args)]
pub(crate) struct Person {
    /// The person's name.
    #[arg(value_parser = user_name)]
    user: String,
    #[command(flatten)]
    at: Where,
}

/// A person that there is to be.
#[derive(Debug, Args)]
pub(crate) struct New {
    #[command(flatten)]
    person: Person,
    /// What they may do: view, edit, admin, cluster-admin, or a ClusterRole of yours. May be given several times.
    #[arg(long = "role", required = true)]
    roles: Vec<String>,
    /// Where they may do it; in the whole cluster if left out. May be given several times.
    #[arg(long = "namespace")]
    namespaces: Vec<String>,
    /// Where the kubeconfig goes; it is printed if left out.
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Add(new) => add(&connect(dir, &new.person.at)?, new),
        Command::List(at) => {
            let api = api(dir, at)?;
            let bindings = [
                items(&api, &format!("{RBAC}/clusterrolebindings"))?,
                items(&api, &format!("{RBAC}/rolebindings"))?,
            ];
            print!("{}", draw(&items(&api, PEOPLE)?, &bindings.concat()));
            Ok(())
        }
        Command::Remove(person) => {
            remove(&api(dir, &person.at)?, &person.user)?;
            println!("{} is let in no more", person.user);
            Ok(())
        }
    }
}

fn add(api: &Api, new: &New) -> anyhow::Result<()> {
    let name = &new.person.user;
    for role in &new.roles {
        let found = api.https.get(&format!("{RBAC}/clusterroles/{role}"))?;
        if found.status == 404 {
            bail!("there is no role {role}; every cluster has view, edit, admin and cluster-admin");
        }
        found.json().with_context(|| format!("read the role {role}"))?;
    }
    let wanted =
        json!({"apiVersion": "podium.dev/v1", "kind": "Person", "metadata": {"name": name}});
    let user = post(&api.https, PEOPLE, &wanted).with_context(|| format!("add {name}"))?;
    let config = equip(api, new, text(&user, "/metadata/uid")).inspect_err(|_| {
        // Half a person is none. Why it did not work is told, and this has the same reason if it does not either.
        let _ = remove(&api.https, name);
    })?;
    match &new.out {
        None => println!("{config}"),
        Some(file) => secret_file(file, &config)?,
    }
    Ok(())
}

/// Gives a new person roles and a certificate; gives the kubeconfig.
fn equip(api: &Api, new: &New, uid: &str) -> anyhow::Result<String> {
    let name = &new.person.user;
    for role in &new.roles {
        for (path, binding) in bindings(name, uid, role, &new.namespaces) {
            post(&api.https, &path, &binding).with_context(|| format!("give {name} {role}"))?;
        }
    }
    let NewKey { key_pem, request } = NewKey::make()?;
    let answer = certificate(&api.https, name, &request)?;
    let certificate_pem = match answer.status {
        201 => String::from_utf8(answer.body)?,
        _ => bail!(
            "no certificate: {}",
            answer.json().map_or_else(|it| it.to_string(), |it| it.to_string())
        ),
    };
    let namespace = new.namespaces.first().map(String::as_str);
    let login =
        Login { user: name, certificate_pem: &certificate_pem, key_pem: &key_pem, namespace };
    kubeconfig_for(login, new.person.at.cluster(), api.server, &api.authority)
}

/// What gives a person a role, and where each is made.
fn bindings(name: &str, uid: &str, role: &str, namespaces: &[String]) -> Vec<(String, Value)> {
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
    let path = |namespace| format!("{RBAC}/namespaces/{namespace}/rolebindings");
    namespaces.iter().map(|namespace| (path(namespace), binding("RoleBinding"))).collect()
}

fn post(api: &Https, path: &str, object: &Value) -> anyhow::Result<Value> {
    api.session()?.request("POST", path, object)?.json()
}

fn certificate(api: &Https, name: &str, request: &[u8]) -> anyhow::Result<Answer> {
    let mut session = api.session()?;
    let head = format!(
        "POST {PEOPLE}/{name}/certificate HTTP/1.1\r\nHost: podium\r\nContent-Type: application/pkcs10\r\n\
         Content-Length: {}\r\n\r\n",
        request.len()
    );
    session.say(&[head.as_bytes(), request].concat())?;
    session.answer()
}

/// The name is free again when the person's roles are gone.
fn remove(api: &Https, name: &str) -> anyhow::Result<()> {
    let options = json!({"propagationPolicy": "Foreground"});
    let answer = api.session()?.request("DELETE", &format!("{PEOPLE}/{name}"), &options)?;
    answer.json().with_context(|| format!("remove {name}")).map(drop)
}

fn secret_file(path: &Path, content: &str) -> anyhow::Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let mut options = std::fs::OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(content.as_bytes()));
    written.with_context(|| format!("write {}", path.display()))
}

fn draw(users: &[Value], bindings: &[Value]) -> String {
    let mut out = String::new();
    for user in users {
        let name = text(user, "/metadata/name");
        let is_of = |binding: &&Value| {
            let subjects = binding["subjects"].as_array().into_iter().flatten();
            subjects.into_iter().any(|it| it["kind"] == "User" && it["name"] == name)
        };
        let roles = bindings.iter().filter(is_of).map(|binding| {
            let role = text(binding, "/roleRef/name");
            match text(binding, "/metadata/namespace") {
                "" => format!("{role} everywhere"),
                namespace => format!("{role} in {namespace}"),
            }
        });
        let roles = roles.collect::<Vec<_>>().join(", ");
        let roles = if roles.is_empty() { "nothing" } else { &roles };
        let is_going = !text(user, "/metadata/deletionTimestamp").is_empty();
        let roles = if is_going { "let in no more" } else { roles };
        out += &format!("{name:24} {roles}\n");
    }
    out
}

/// What can stand in a path as it is.
fn user_name(text: &str) -> Result<String, String> {
    let good = |it: char| it.is_ascii_alphanumeric() || "-._@+".contains(it);
    if !text.is_empty() && text.len() <= 253 && text.chars().all(good) && !text.starts_with('.') {
        Ok(text.to_owned())
    } else {
        Err("a name has letters, digits and any of -._@+".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_says_what_each_person_may_do_and_where() {
        let users = ["anna", "bob", "carl"].map(|name| json!({"metadata": {"name": name}}));
        let in_cluster = bindings("anna", "1", "view", &[]);
        let in_namespaces = bindings("bob", "2", "edit", &["shop".to_owned(), "test".to_owned()]);
        let mut all: Vec<Value> =
            in_cluster.into_iter().chain(in_namespaces).map(|(_, binding)| binding).collect();
        all[1]["metadata"]["namespace"] = json!("shop");
        all[2]["metadata"]["namespace"] = json!("test");
        let expected = "\
anna                     view everywhere
bob                      edit in shop, edit in test
carl                     nothing
";
        assert_eq!(draw(&users, &all), expected);
    }

    #[test]
    fn a_name_stays_in_its_path() {
        for bad in ["", "a/b", "a b", "..", "a?b", "a%2fb"] {
            assert!(user_name(bad).is_err(), "{bad:?}");
        }
        assert_eq!(user_name("anna@example.com"), Ok("anna@example.com".to_owned()));
    }
}
