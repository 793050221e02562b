//! The images of the tutorial manifests.

use std::path::PathBuf;

use crate::image_recipe::Recipe;

pub const PATRONI: Recipe = Recipe {
    name: "patroni",
    reference: "docker.io/podium-tutorial/patroni:1",
    packages: "patroni postgresql-15 postgresql-client-15 python3.11-minimal libpython3.11-minimal libpython3.11-stdlib \
        python3-dateutil python3-psutil python3-psycopg2 python3-six python3-urllib3 python3-yaml libaudit1 libcap-ng0 \
        libcom-err2 libexpat1 libffi8 libgmp10 libgnutls30 libgssapi-krb5-2 libhogweed6 libicu72 libidn2-0 libk5crypto3 \
        libkeyutils1 libkrb5-3 libkrb5support0 libldap-2.5-0 libnettle8 libp11-kit0 libpam0g libpq5 libreadline8 \
        libsasl2-2 libssl3 libstdc++6 libtasn1-6 libtinfo6 libunistring2 libxml2 libc-bin tzdata",
    paths: "usr/bin/patroni usr/bin/python3.11 usr/bin/locale usr/lib/python3 usr/lib/python3.11 usr/lib/postgresql/15/bin \
        usr/lib/postgresql/15/lib/dict_snowball.so usr/lib/postgresql/15/lib/libpqwalreceiver.so \
        usr/lib/postgresql/15/lib/plpgsql.so usr/share/postgresql usr/share/zoneinfo/UTC usr/share/zoneinfo/Etc",
    ours: "rig usr",
    tools: "",
    command: "/rig/start",
};

const RECIPES: [Recipe; 5] = [
    Recipe {
        name: "redis",
        reference: "docker.io/podium-tutorial/redis:1",
        packages: "redis-server redis-tools libatomic1 libjemalloc2 liblzf1 libssl3 libstdc++6",
        paths: "usr/bin/redis-server usr/bin/redis-check-rdb usr/bin/redis-cli",
        ours: "usr",
        tools: "",
        command: "redis-server",
    },
    Recipe {
        name: "frontend",
        reference: "gcr.io/podium-tutorial/frontend:1",
        packages: "php8.2-cli php8.2-igbinary php8.2-redis libargon2-1 libicu72 libpcre2-8-0 libsodium23 libssl3 libstdc++6 \
            libxml2 tzdata",
        paths: "usr/bin/php8.2 usr/lib/php usr/share/zoneinfo/UTC usr/share/zoneinfo/Etc",
        ours: "rig",
        tools: "",
        command: "php8.2 -d extension=igbinary -d extension=redis -S 0.0.0.0:80 -t /rig",
    },
    PATRONI,
    Recipe {
        name: "shipper",
        reference: "quay.io/podium-tutorial/rsyslog:1",
        packages: "rsyslog libestr0 libfastjson4 libuuid1",
        paths: "usr/sbin/rsyslogd usr/lib/x86_64-linux-gnu/rsyslog",
        ours: "",
        tools: "",
        command: "rsyslogd -n -iNONE -f /config/shipper.conf",
    },
    Recipe {
        name: "perl",
        reference: "docker.io/podium-tutorial/perl:latest",
        packages: "perl-base perl-modules-5.36 libperl5.36 libmath-bigint-gmp-perl libcrypt1 libgmp10",
        paths: "usr/bin/perl usr/share/perl usr/lib/x86_64-linux-gnu/perl usr/lib/x86_64-linux-gnu/perl5",
        ours: "",
        tools: "",
        command: "perl",
    },
];

/// Writes an archive of each image into `.podium/tutorials`.
pub fn write() -> anyhow::Result<Vec<PathBuf>> {
    RECIPES.iter().map(Recipe::write).collect()
}
