//! A wildcard certificate from Pebble, validated through BIND.

mod native {
    mod long {
        use podium_local_cluster::registry::content;
        use podium_qemu_tests::scenario::{Rig, SHOP, native_options};

        use crate::traffic::acme::{start_pebble, wait_for_certificate};

        const BIND: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: gateway-acme-dns, namespace: kube-system}
stringData: {nameserver: "ADDRESS:5300", tsigKeyName: acme, tsigSecret: YSBrZXkgZm9yIHRoZSB0ZXN0IG9ubHk=}
---
apiVersion: v1
kind: Pod
metadata: {name: bind, namespace: gateway}
spec:
  nodeName: n1
  hostNetwork: true
  containers:
  - name: bind
    image: bind
    readinessProbe: {tcpSocket: {port: 5300}, periodSeconds: 1}
    command:
    - sh
    - -ec
    - |
      mkdir /zones; cd /zones
      printf '@ 60 SOA ns admin 1 60 60 600 1\n@ 60 NS ns\nns 60 A ADDRESS\n' > zone
      cat > named.conf <<END
      options { listen-on port 5300 { any; }; listen-on-v6 { none; }; recursion no; dnssec-validation no; notify no; pid-file none; };
      key acme { algorithm hmac-sha256; secret "YSBrZXkgZm9yIHRoZSB0ZXN0IG9ubHk="; };
      zone example.org { type primary; file "zone"; update-policy { grant acme name _acme-challenge.example.org TXT; }; };
      END
      exec named -g -c named.conf
"#;

        #[test]
        fn wildcard_certificate_is_issued_and_renewed() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("acme-dns", 2)?)?;
            let image = content::bind(&rig.cluster.layout().cache())?;
            rig.cluster.registry().unwrap().push(&image)?;
            let address = rig.cluster.address(0).to_string();
            rig.apply(SHOP)?;
            rig.apply(&BIND.replace("ADDRESS", &address))?;
            rig.wait_for_pods("gateway", &["bind"])?;
            let root = start_pebble(rig, &["-dnsserver", &format!("{address}:5300")], 180)?;
            let settings = r#"--patch={"data": {"dnsZones": "example.org", "dnsNamespaces": "gateway", "dnsPropagationSeconds": "0"}}"#;
            rig.kubectl_in("kube-system", &["patch", "configmap/gateway-acme", settings])?;
            let hosts = r#"--patch={"spec": {"tls": [{"hosts": ["*.example.org", "example.org"], "secretName": "shop"}]}}"#;
            rig.kubectl_in("gateway", &["patch", "ingress/shop", hosts])?;
            rig.kubectl_in(
                "gateway",
                &["annotate", "ingress/shop", "gateway.podium.dev/acme=true"],
            )?;

            let first = wait_for_certificate(rig)?;
            assert_eq!(rig.visit(1, &root)?.ask()?, "first");
            let log = rig.kubectl_in("gateway", &["logs", "bind"])?;
            assert_eq!(
                ["adding an RR", "deleting an RR"].map(|change| log.matches(change).count()),
                [2, 2],
                "{log}"
            );
            rig.until(
                "the renewal",
                |rig| Ok((wait_for_certificate(rig)? != first).then_some(())),
            )?;
            rig.visit(1, &root).map(drop)
        }
    }
}
