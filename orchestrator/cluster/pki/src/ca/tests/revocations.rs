//! Seeded sequences of rotations, expulsions, replacements and restores. After each step, each running voter is shown
//! every revoked credential.
//!
//! The voters share one store, and differ in their configs.

use std::hash::{DefaultHasher, Hasher as _};
use std::rc::Rc;

use anyhow::ensure;
use base64::engine::general_purpose::STANDARD;
use podium_api::authentication::admin_keys;
use podium_api::pipeline::join::JoinAttempt;
use podium_api::planted_bugs::revocations::{Bug, plant};
use podium_backup::format::Records;
use podium_backup::restore::{KeyScope, belongs};
use podium_backup_service::credentials;
use podium_types::Propagation;

use super::*;

const STEPS: usize = 14;

enum Credential {
    Admin(Rc<KeyPair>),
    Person(String, Box<KeyPair>),
    Token(Value),
    /// The identity key of this machine, and the join token on its disk.
    Machine(u8),
}

struct Host {
    number: u8,
    configured: Rc<KeyPair>,
    server: Voter,
}

struct Model {
    seed: u64,
    random: DefaultHasher,
    store: Arc<dyn StoreHandle>,
    /// The first handles requests, and the last may be off.
    hosts: Vec<Host>,
    is_one_off: bool,
    machines: u8,
    /// The admin key on the install medium, and the one on the administrator's disk.
    installed: Rc<KeyPair>,
    saved: Rc<KeyPair>,
    valid: Vec<Credential>,
    revoked: Vec<Credential>,
    /// With the number of credentials that were revoked by then.
    backup: Option<(Records, usize)>,
}

fn machine_key(number: u8) -> ObjectKey {
    ObjectKey::new(resources::MACHINES, "", format!("n{number}"))
}

impl Model {
    fn draw(&mut self, bound: usize) -> usize {
        self.random.write_u64(self.seed);
        usize::try_from(self.random.finish()).unwrap() % bound
    }

    fn server(&self) -> &Voter {
        &self.hosts[0].server
    }

    fn read(&self, key: &ObjectKey) -> Option<Value> {
        self.store
            .local()
            .get(&key.storage_key())
            .map(|record| serde_json::from_slice(&record.value).unwrap())
    }

    fn read_roots(&self) -> String {
        self.hosts.iter().for_each(|host| host.server.authority.reload(&*self.store));
        self.server().authority.pem()
    }

    async fn order(&self, what: &str) {
        self.server().order(&administrator(&self.read_roots(), &self.saved), what).await;
    }

    async fn call(&self, step: Step) -> bool {
        step_executor::execute_step(&self.server().pipeline, &User::admin(), step).await.is_ok()
    }

    async fn patch_spec(&self, key: ObjectKey, spec: Value) -> bool {
        self.call(Step::Patch { key, subresource: None, patch: json!({"spec": spec}) }).await
    }

    async fn delete(&self, key: ObjectKey) {
        let Some(object) = self.read(&key) else { return };
        let uid = podium_types::object::uid(&object).to_owned();
        assert!(
            self.call(Step::Delete {
                key,
                uid,
                grace_seconds: None,
                propagation: Propagation::Background
            })
            .await
        );
    }

    async fn create_machine(&self, number: u8) -> bool {
        let metadata = json!({"name": machine_key(number).name});
        let object = json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": metadata, "spec": {"identityKey": STANDARD.encode([number])}});
        self.call(Step::Create { resource: resources::MACHINES, object }).await
    }

    fn revoke(&mut self, is_revoked: impl Fn(&Credential) -> bool) {
        self.revoked.extend(self.valid.extract_if(.., |credential| is_revoked(credential)));
    }

    async fn boot(&mut self, number: u8, configured: Rc<KeyPair>) {
        let server = Voter::start_with(Arc::clone(&self.store), &configured).await;
        server.pipeline.ensure_founding_token().await.unwrap();
        let public = AdminKey(configured.subject_public_key_info());
        self.hosts.insert(0, Host { number, configured, server });
        self.create_machine(number).await;
        let key = machine_key(number);
        let patch = json!({"status": {"adminKeys": admin_keys::report_configured(&self.read(&key).unwrap(), &public)}});
        assert!(self.call(Step::Patch { key, subresource: Some("status"), patch }).await);
    }

    async fn install_machines(&mut self) {
        while self.hosts.len() < 3 {
            self.machines += 1;
            self.boot(self.machines, Rc::clone(&self.installed)).await;
        }
    }

    /// The command registers a key, saves it, and revokes the others. It is interrupted after this many steps.
    async fn rotate_admin(&mut self, steps: usize) {
        let (key, request) = new_key();
        let key = Rc::new(key);
        self.order(&format!("administrator?request={}", URL_SAFE_NO_PAD.encode(request))).await;
        if steps >= 2 {
            self.saved = Rc::clone(&key);
        }
        if steps >= 3 {
            self.order("revocation").await;
            self.revoke(|credential| matches!(credential, Credential::Admin(_)));
        }
        self.valid.push(Credential::Admin(key));
    }

    async fn replace_lost_admin_key(&mut self) {
        self.saved = Rc::new(new_key().0);
        self.valid.push(Credential::Admin(Rc::clone(&self.saved)));
        let number = self.hosts.remove(0).number;
        self.boot(number, Rc::clone(&self.saved)).await;
        self.rotate_admin(3).await;
    }

    async fn issue_credentials(&mut self) {
        let person =
            json!({"apiVersion": "podium.dev/v1", "kind": "Person", "metadata": {"name": "anna"}});
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot", "namespace": "default"}});
        self.call(Step::Create { resource: resources::PEOPLE, object: person }).await;
        self.call(Step::Create { resource: resources::SERVICE_ACCOUNTS, object: account }).await;
        let admin = administrator(&self.read_roots(), &self.saved);
        let person = self.read(&ObjectKey::new(resources::PEOPLE, "", "anna")).unwrap();
        let (key, request) = new_key();
        let certificate = self
            .server()
            .authority
            .certify_person("anna", podium_types::object::uid(&person), &request)
            .unwrap();
        let (_, mut issued) = self
            .server()
            .ask(&admin, "POST /api/v1/namespaces/default/serviceaccounts/robot/token")
            .await;
        for credential in [
            Credential::Person(certificate, key.into()),
            Credential::Token(issued["status"]["token"].take()),
        ] {
            assert!(self.accepts(self.server(), &credential).await);
            self.valid.push(credential);
        }
    }

    /// Afterwards makes the requests of `replace`, `promote`, `token renew` and GitOps, which must not undo it.
    async fn expel(&mut self) {
        let number = self.hosts.pop().unwrap().number;
        assert!(self.patch_spec(machine_key(number), json!({"voting": "Expelled"})).await);
        self.revoked.push(Credential::Machine(number));
        self.install_machines().await;
        match self.draw(4) {
            0 => self.patch_spec(machine_key(number), json!({"voting": "Reserve"})).await,
            1 => self.patch_spec(machine_key(number), json!({"voting": "Preferred"})).await,
            2 => {
                self.patch_spec(
                    ObjectKey::new(resources::JOIN_TOKENS, "", "founding"),
                    json!({"revoked": null}),
                )
                .await
            }
            _ => {
                self.delete(machine_key(number)).await;
                self.create_machine(number).await
            }
        };
    }

    fn back_up(&mut self) {
        let records = self
            .store
            .local()
            .range("")
            .map(|record| (record.key.to_string(), record.value.clone()))
            .collect();
        self.backup = Some((records, self.revoked.len()));
    }

    async fn restore(&mut self) {
        let Some((records, known)) = self.backup.take() else { return self.back_up() };
        if self.draw(2) == 0 {
            // New machines cannot know of later revocations. The CLI lists those credentials, and no admin key is among
            // them.
            self.revoked
                .extract_if(known.., |credential| !matches!(credential, Credential::Admin(_)))
                .for_each(drop);
            self.store = Arc::new(EphemeralStore::default());
            self.installed = Rc::clone(&self.saved);
            self.hosts.clear();
            self.install_machines().await;
        }
        let view = self.store.local();
        let select = |scope| {
            records.iter().filter(|(key, _)| belongs(key) == scope).cloned().collect::<Records>()
        };
        let configured = AdminKey(self.hosts[0].configured.subject_public_key_info());
        // The planted bug also makes some restores fail, which changes nothing.
        let identity =
            match credentials::merge_identity(&view, &configured, select(KeyScope::Identity)) {
                Err(_)
                    if podium_api::planted_bugs::revocations::active(
                        Bug::RestoreReplacesAdminKeys,
                    ) =>
                {
                    return;
                }
                identity => identity.unwrap(),
            };
        let cleared = view.range("").filter(|record| credentials::is_cleared(&record.key));
        let operations =
            cleared.map(|record| Operation::Delete { key: record.key.clone() }).collect();
        self.store
            .submit(Transaction {
                id: TransactionId(SystemIds.random()),
                guards: Vec::new(),
                operations,
            })
            .await
            .unwrap();
        let mut objects = select(KeyScope::Objects);
        credentials::drop_removed_users(&self.store.local(), &mut objects);
        for (key, value) in objects.into_iter().chain(identity) {
            put(&*self.store, &key, value.into()).await;
        }
        // The backup decides which users exist, so a later removal may be of another Person with the same name.
        self.valid.retain(|credential| !matches!(credential, Credential::Person(..)));
    }

    async fn step(&mut self) {
        match self.draw(13) {
            steps @ 0..=3 => self.rotate_admin(steps + 1).await,
            4 => self.replace_lost_admin_key().await,
            5 => self.issue_credentials().await,
            6 => {
                self.order("authority?now=true").await;
                self.revoke(|credential| matches!(credential, Credential::Person(..)));
            }
            7 => {
                self.order("tokens?now=true").await;
                self.revoke(|credential| matches!(credential, Credential::Token(_)));
            }
            8 => {
                self.delete(ObjectKey::new(resources::PEOPLE, "", "anna")).await;
                self.revoke(|credential| matches!(credential, Credential::Person(..)));
            }
            9 => self.expel().await,
            10 => {
                self.is_one_off = !self.is_one_off;
                self.hosts.rotate_left(1);
            }
            _ => self.restore().await,
        }
    }

    async fn accepts(&self, server: &Voter, credential: &Credential) -> bool {
        let roots = server.authority.pem();
        let client = match credential {
            Credential::Admin(key) => administrator(&roots, key),
            Credential::Person(certificate, key) => client(&roots, Some((certificate, key))),
            Credential::Token(token) => bearer(&roots, token),
            Credential::Machine(number) => {
                let address = Ipv4Addr::LOCALHOST.into();
                let copy = JoinAttempt {
                    name: "copy".into(),
                    key: vec![0],
                    fingerprint: String::new(),
                    address,
                    token: None,
                    may_vote: true,
                };
                return podium_uplink::machine_directory::names(&self.store.local())
                    .contains_key(&vec![*number])
                    || server.pipeline.admit_machine(&copy).await.is_ok();
            }
        };
        server.authenticates(&client).await
    }

    async fn check(&self) -> anyhow::Result<()> {
        let admin = administrator(&self.read_roots(), &self.saved);
        for Host { number, server, .. } in self.hosts.iter().take(3 - usize::from(self.is_one_off))
        {
            assert!(
                server.authenticates(&admin).await,
                "seed {}: n{number} refuses the saved key",
                self.seed
            );
            for (index, credential) in self.revoked.iter().enumerate() {
                ensure!(
                    !self.accepts(server, credential).await,
                    "seed {}: n{number} accepts revoked credential {index}",
                    self.seed
                );
            }
        }
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(seed: u64) -> anyhow::Result<()> {
    let key = Rc::new(new_key().0);
    let mut model = Model {
        seed,
        random: DefaultHasher::new(),
        store: Arc::new(EphemeralStore::default()),
        hosts: Vec::new(),
        is_one_off: false,
        machines: 0,
        installed: Rc::clone(&key),
        saved: Rc::clone(&key),
        valid: vec![Credential::Admin(key)],
        revoked: Vec::new(),
        backup: None,
    };
    model.install_machines().await;
    model.issue_credentials().await;
    for _ in 0..STEPS {
        model.step().await;
        model.check().await?;
    }
    Ok(())
}

#[test]
fn revoked_credentials_stay_revoked() -> anyhow::Result<()> {
    (0..3).try_for_each(run)
}

mod long {
    use super::*;

    #[test]
    fn revoked_credentials_stay_revoked_in_200_sequences() -> anyhow::Result<()> {
        (0..200).try_for_each(run)
    }

    #[test]
    fn each_planted_bug_revives_a_credential() {
        for bug in Bug::ALL {
            plant(Some(*bug));
            assert!((0..200).try_for_each(run).is_err(), "{bug:?}");
        }
    }
}
