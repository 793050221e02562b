//! `podium machine setup` and `inspect` against a fake machine in maintenance mode.

use std::sync::mpsc;

use podium_init::maintenance::{
    FRAME_BYTES, MachineDescription, MaintenanceRequest, MaintenanceResponse, WaitExplanation,
};
use podium_peer::frame;
use podium_peer::maintenance::{MaintenanceEndpoint, TIMEOUT};

use crate::fixture::Fixture;

const REFUSAL: &str = "/dev/sda holds Podium's data";

enum Behaviour {
    /// Release 0.4.0, which cannot decode newer requests.
    Released,
    /// The installation was refused, with a config that has this admin key.
    Refused(Vec<u8>),
}

struct WaitingMachine {
    address: String,
    /// The command on the machine's console, without `podium`.
    setup_command: String,
    /// The requests with a config that the machine has accepted.
    configs: mpsc::Receiver<MaintenanceRequest>,
    _runtime: tokio::runtime::Runtime,
}

impl Behaviour {
    fn respond(&self, request: &MaintenanceRequest, key: &[u8]) -> Option<MaintenanceResponse> {
        let done = MaintenanceResponse::Done("installs itself".to_owned());
        match (self, request) {
            (_, MaintenanceRequest::Describe) => {
                Some(MaintenanceResponse::Description(MachineDescription::default()))
            }
            (Self::Released, MaintenanceRequest::Config { .. }) => Some(done),
            (Self::Released, _) => None,
            (Self::Refused(admin_key), MaintenanceRequest::Explain) => {
                Some(MaintenanceResponse::Explanation(WaitExplanation {
                    refusal: Some(REFUSAL.to_owned()),
                    accepts_client: admin_key == key,
                }))
            }
            (Self::Refused(admin_key), _) => (admin_key == key).then_some(done),
        }
    }
}

impl WaitingMachine {
    fn start(behaviour: Behaviour) -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime");
        let listener =
            runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let endpoint = MaintenanceEndpoint::new().expect("a key");
        let setup_command =
            format!("machine setup {address} --fingerprint {}", endpoint.fingerprint());
        let (accepted, configs) = mpsc::channel();
        runtime.spawn(async move {
            while let Ok((stream, remote)) = listener.accept().await {
                let mut session = endpoint.accept(stream, remote).await.expect("a handshake");
                let request = frame::receive(&mut session.stream, FRAME_BYTES, TIMEOUT).await;
                let request = request.expect("a request");
                let Some(response) = behaviour.respond(&request, &session.key) else { continue };
                if matches!(response, MaintenanceResponse::Done(_)) {
                    accepted.send(request).expect("the test is running");
                }
                frame::send(&mut session.stream, &response, TIMEOUT).await.expect("sent");
            }
        });
        Self { address, setup_command, configs, _runtime: runtime }
    }
}

fn read_config(world: &Fixture, directory: &str) -> String {
    std::fs::read_to_string(world.path(&format!("work/{directory}/machine.yaml")))
        .expect("a config")
}

#[test]
fn setup_defaults_to_the_only_created_cluster_and_works_with_release_0_4() {
    let world = Fixture::new();
    let machine = WaitingMachine::start(Behaviour::Released);
    let setup = &machine.setup_command;
    world.run(setup).fails(2, "run `podium cluster new` first");
    world.run("cluster new --name shed").ok();
    world.write("work/.podium/clusters/local/machine.yaml", "");
    world.write("work/.podium/clusters/local/machines/n1/console.log", "");
    world.run(&format!("{setup} --overwrite /dev/sda")).fails(1, "Podium 0.5.0 or later");
    assert!(
        world.run(&format!("machine inspect {}", machine.address)).ok().contains("for a config")
    );
    world.run(setup).ok();
    world.run("cluster new --name barn").ok();
    world.run(setup).fails(2, "configs of 2 clusters: pass --name or --file");
    world.run(&format!("{setup} --name barn")).ok();
    let expected = ["shed", "barn"].map(|name| MaintenanceRequest::Config {
        text: read_config(&world, &format!(".podium/clusters/{name}")),
        dry_run: false,
    });
    assert!(machine.configs.try_iter().eq(expected));
}

#[test]
fn setup_proves_the_admin_key_of_a_refused_config() {
    let world = Fixture::new();
    world.run("cluster new --name old --out old").ok();
    world.run("cluster new --name new --out new").ok();
    let config = podium_init::config::decode(&read_config(&world, "old")).expect("a config");
    let machine = WaitingMachine::start(Behaviour::Refused(config.cluster.admin_key));
    let setup = &machine.setup_command;
    let described = world.run(&format!("machine inspect {}", machine.address)).ok();
    assert!(described.contains(&format!("waits for a corrected config: {REFUSAL}")), "{described}");
    world.run(&format!("{setup} -f new/machine.yaml")).fails(4, "new/admin.key");
    world.run(&format!("{setup} -f old/machine.yaml --dry-run")).ok();
    world.run(&format!("{setup} -f new/machine.yaml --credentials old --overwrite /dev/sda")).ok();
    let expected = [
        MaintenanceRequest::Config { text: read_config(&world, "old"), dry_run: true },
        MaintenanceRequest::ConfigWithOverwrite {
            text: read_config(&world, "new"),
            disk: "/dev/sda".to_owned(),
            dry_run: false,
        },
    ];
    assert!(machine.configs.try_iter().eq(expected));
}
