//! Certificates from the operator's own authority, in files as other tools and systems write them.

use super::SOON;
use crate::harness::{Secured, until};

/// Shell functions. `issue NAME ISSUER DAYS COMMON_NAME EXTENSIONS` writes `NAME.pem` and `NAME.key`; `install NAME...` gives
/// node 1 the key of the first certificate, and all of them as its chain.
const OPENSSL: &str = r#"
    new() { openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $1.key "${@:2}" 2>/dev/null; }
    issue() {
        new $1 -subj "/CN=$4" | openssl x509 -req -CA $2.pem -CAkey $2.key -days $3 -extfile <(printf "$5") -out $1.pem 2>/dev/null
    }
    install() { cp $1.key shop/node-1/key.pem; cat "${@/%/.pem}" > shop/node-1/cert.pem; }
    authority='basicConstraints=critical,CA:TRUE'
    host='subjectAltName=IP:10.0.0.1\n'
    usage='extendedKeyUsage=serverAuth,clientAuth'
    doctor() { ringkv doctor --config shop/node-1/ringkv.toml; }
"#;

fn run(cluster: &Secured, script: &str) -> String {
    cluster.try_run(&format!("{OPENSSL}\n{script}")).unwrap_or_else(|output| output)
}

/// Returns the files of one node, whose certificate is from an intermediate authority that expires in three days.
fn prepare() -> Secured {
    let cluster = Secured::prepare();
    cluster.run(&format!(
        r#"{OPENSSL}
        ringkv init --out shop --tls --no-sizing --shards 1 --node 1=10.0.0.1
        new root -x509 -subj /CN=Root -days 3650 -out root.pem
        issue middle root 3 Middle $authority
        issue node middle 365 'node 1' $host$usage
        issue admin root 365 admin extendedKeyUsage=clientAuth
        install node middle
        cp root.pem shop/node-1/ca.pem; cp root.pem shop/admin/ca.pem
        cp admin.pem shop/admin/cert.pem; cp admin.key shop/admin/key.pem"#
    ));
    cluster
}

#[test]
fn the_earliest_expiry_of_the_chain_counts() {
    let mut cluster = prepare();
    let doctor = run(&cluster, "doctor");
    assert!(doctor.contains("an intermediate certificate of this node expires in 2 days"), "{doctor}");
    cluster.start_node(1, &[]);
    cluster.wait_until_healthy();
    let end = cluster.run("date -d \"$(openssl x509 -in middle.pem -noout -enddate | cut -d= -f2)\" +%s");
    let metrics = cluster
        .run("curl -fsS --cacert root.pem --cert admin.pem --key admin.key https://10.0.0.1:8081/metrics");
    assert!(metrics.contains(&format!("expiry_timestamp_seconds{{of=\"node\"}} {end}\n")), "{metrics}");

    // A running node does not take a certificate with which no client would accept it.
    run(&cluster, "issue client root 365 'node 1' ${host}extendedKeyUsage=clientAuth; install client");
    until("a refusal", SOON, || {
        (cluster.nodes[0].says("wrong key usage") > 0).then_some(()).ok_or(String::new())
    });
    cluster.run("ringkv status --profile shop/admin");
    // Both ends say why the certificate of a client is refused.
    let script =
        "issue old root 0 admin $usage; cp old.pem shop/admin/cert.pem; cp old.key shop/admin/key.pem";
    let output = run(&cluster, &format!("{script}; sleep 2; ringkv status --profile shop/admin"));
    assert!(
        output.contains("the other end refused the certificate of this one: it or an intermediate"),
        "{output}"
    );
    until("the reason", SOON, || {
        (cluster.nodes[0].says("certificate expired on") > 0).then_some(()).ok_or(String::new())
    });

    let doctor = run(&cluster, "issue node root 365 'node 1' $host$usage; install node middle; doctor");
    assert!(
        doctor.contains("the certificate of this node expires in 364 days"),
        "an unneeded certificate: {doctor}"
    );
}

#[test]
fn a_refused_certificate_has_a_plain_reason() {
    let cluster = prepare();
    let mut missed = Vec::new();
    for (mistake, reason) in [
        ("install node", "intermediate certificate is missing"),
        ("install node", "signed by \"CN=Middle\""),
        ("install middle node", "put the owner's certificate first"),
        ("issue a root 9 'node 1' ${host}extendedKeyUsage=serverAuth; install a", "wrong key usage"),
        ("issue a root 9 'node 1' ${host}extendedKeyUsage=clientAuth; install a", "wrong key usage"),
        (
            "issue a root 9 'node 1' \"subjectAltName=DNS:kv\\n$usage\"; install a",
            "alternative names [\"kv\"]",
        ),
        ("issue a admin 9 'node 1' $host$usage; install a admin", "that is not an authority"),
        (
            "new b -x509 -subj /CN=Root -out b.pem; issue a b 9 'node 1' $host$usage; install a",
            "with the same name",
        ),
        ("install node middle; cp admin.key shop/node-1/key.pem", "is not the key of"),
        ("openssl pkey -in node.key -aes128 -passout pass:abcd -out shop/node-1/key.pem", "passphrase"),
        ("openssl x509 -in node.pem -outform der -out shop/node-1/cert.pem", "convert it to PEM"),
    ] {
        let output = run(&cluster, &format!("{mistake}; doctor"));
        if !output.contains(reason) {
            missed.push(format!("{mistake}: {}", output.lines().last().unwrap_or_default()));
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn files_from_windows_mean_the_same() {
    let mut cluster = prepare();
    cluster.start_node(1, &[]);
    cluster.wait_until_healthy();
    cluster.add_user("app", "+@all ~*");
    cluster.nodes[0].kill();
    cluster.run(
        r#"utf16() { sed 's/$/ \r/' $1 | iconv -t UTF-16 > converted; mv converted $1; }
        printf '\xef\xbb\xbf' | cat - root.pem shop/ca.pem > shop/node-1/ca.pem
        sed -i 's|^key_file = "|&~/shop/node-1/|' shop/node-1/ringkv.toml
        mkdir app; printf '\xef\xbb\xbfapp-password\r\n' > app/password
        printf 'endpoints = ["10.0.0.1:7051"]\nca_file = "~/root.pem"\nuser = "app"\npassword_file = "password"\n' > app/profile.toml
        for file in shop/node-1/{ringkv.toml,cert.pem,key.pem} root.pem app/profile.toml; do utf16 $file; done"#,
    );
    let home = cluster.path("");
    cluster.nodes[0].start_with(|command| {
        command.env("HOME", home);
    });
    until("a write", SOON, || cluster.try_run("ringkv set k v --profile=~/app --timeout 2"));
    let output = run(&cluster, "echo 'app-password ' > app/password; ringkv get k --profile app");
    assert!(output.contains("the password begins or ends with a blank"), "{output}");
}

#[test]
fn a_byte_order_mark_does_not_hide_the_first_authority() {
    let cluster = prepare();
    let doctor =
        run(&cluster, r"printf '\xef\xbb\xbf' | cat - root.pem shop/ca.pem > shop/node-1/ca.pem; doctor");
    assert!(doctor.contains("certificate of this node expires in"), "{doctor}");
}

#[test]
fn an_authority_that_nothing_uses_raises_no_alarm() {
    let cluster = prepare();
    let expired = "issue old root 0 Old $authority; cat old.pem root.pem > shop/node-1/ca.pem";
    let doctor = run(&cluster, &format!("{expired}; doctor"));
    assert!(doctor.contains("the certificate of the authority expires in 3649 days"), "{doctor}");
    let doctor = run(&cluster, "cat root.pem middle.pem > shop/node-1/ca.pem; install node; doctor");
    assert!(doctor.contains("the certificate of the authority expires in 2 days"), "{doctor}");
}

#[test]
fn assigned_names_identify_nodes() {
    let mut cluster = Secured::prepare();
    cluster.run(&format!(
        r#"{OPENSSL}
        ringkv init --out shop --tls --no-sizing --shards 2 --node 1=10.0.0.1 --node 2=10.0.0.2
        new root -x509 -subj /CN=Root -days 3650 -out root.pem
        for dir in node-1 node-2 admin; do cat root.pem >> shop/$dir/ca.pem; done
        company() {{
            new $1 -subj "$2" | openssl x509 -req -CA root.pem -CAkey root.key -days 90 -out $1.pem \
                -extfile <(printf "subjectAltName=$3\n$usage") 2>/dev/null
            mkdir -p shop/$1; cp $1.pem shop/$1/cert.pem; cp $1.key shop/$1/key.pem
        }}
        company node-1 /CN=a.corp DNS:a.corp,IP:10.0.0.1
        company node-2 /O=Corp DNS:b.corp,IP:10.0.0.2
        company other /CN=a.corp 'DNS:*.corp,IP:10.0.0.1'; cp shop/admin/{{ca.pem,profile.toml}} shop/other"#
    ));
    assert!(run(&cluster, "doctor").contains("\"1=NAME\" to security.node_names"));
    let assign = |names: &str| {
        format!("sed -i 's/^.*node_names = .*/node_names = [{names}]/' shop/node-?/ringkv.toml")
    };
    let doctor = run(&cluster, &format!("{}; doctor", assign(r#""2=a.corp""#)));
    assert!(doctor.contains("belongs to `node 2`"), "{doctor}");
    cluster.run(&assign(r#""1=a.corp", "2=b.corp""#));
    (1..=2).for_each(|id| cluster.start_node(id, &[]));
    cluster.wait_until_healthy();
    cluster.run("ringkv set k v --profile shop/node-2");
    let output = run(&cluster, "ringkv get k --profile shop/other");
    assert!(output.contains("belongs to user a.corp, who does not exist"), "{output}");
}
