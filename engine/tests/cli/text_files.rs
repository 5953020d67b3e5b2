//! Every text file that a user hands to the program means the same as Windows saves it, and an error in it names its line.
//!
//! The files of AWS and the standard input of `ringkv transaction` have such tests beside their code.

use std::fs;
use std::path::{Path, PathBuf};

use engine_node::config::Config;
use net::credentials::{Secret, read_secret};
use net::{FrameDecoder, Profile};
use tempfile::TempDir;

use super::{Said, command, scratch};

/// Ways to save a text that has line feeds.
const FORMS: [fn(&str) -> Vec<u8>; 5] = [
    |text| format!("\u{feff}{text}").into(),
    |text| text.replace('\n', "\r\n").into(),
    |text| windows(text).into(),
    |text| windows(text).encode_utf16().flat_map(u16::to_le_bytes).collect(),
    |text| windows(text).encode_utf16().flat_map(u16::to_be_bytes).collect(),
];

fn windows(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

struct Folder(TempDir);

impl Folder {
    /// Returns a folder in which `ringkv init` has run with these arguments.
    fn init(arguments: &str) -> Folder {
        let folder = Folder(scratch());
        folder.run(&format!("init {arguments} --no-sizing --shards 1 --node 1=127.0.0.1")).exits(0);
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run(&self, line: &str) -> Said {
        Said::run(command(line.split(' ')).current_dir(&self.0).env("XDG_CONFIG_HOME", self.path("config")))
    }

    /// Saves a file in each form, and checks that `read` returns what it did for the original. Returns that.
    #[track_caller]
    fn same<T: PartialEq + std::fmt::Debug>(&self, name: &str, read: impl Fn(&Path) -> T) -> T {
        let path = self.path(name);
        let (text, expected) = (fs::read_to_string(&path).expect("a text"), read(&path));
        for (number, form) in FORMS.iter().enumerate() {
            fs::write(&path, form(&text)).expect("it is written");
            assert_eq!(read(&path), expected, "{name} in form {number}");
        }
        fs::write(&path, text).expect("it is written");
        expected
    }

    /// Checks that the error for a file with this text is the same in each form, and names line 3.
    #[track_caller]
    fn names_line_3(&self, name: &str, text: &str, error_of: impl Fn(&Path) -> String) {
        fs::write(self.path(name), text).expect("it is written");
        let error = self.same(name, |path| error_of(path).replace('\r', ""));
        assert!(error.contains("line 3"), "{name}: {error}");
    }
}

#[test]
fn configurations_profiles_and_certificates_mean_the_same() {
    let folder = Folder::init("--out shop --tls");
    let config = || Config::load(&folder.path("shop/node-1/ringkv.toml"));
    for name in ["ringkv.toml", "ca.pem", "cert.pem", "key.pem"] {
        folder.same(&format!("shop/node-1/{name}"), |_| format!("{:?}", config().expect("it is valid")));
    }
    let profile = || Profile::load(&folder.path("shop/admin"));
    for name in ["profile.toml", "ca.pem", "cert.pem", "key.pem"] {
        folder.same(&format!("shop/admin/{name}"), |_| format!("{:?}", profile().expect("it is valid")));
    }

    let profile_error = |_: &Path| profile().expect_err("it is invalid").to_string();
    folder.names_line_3("shop/admin/ca.pem", "\n\n-----BEGIN CERTIFICATE-----\nAAAA\n", profile_error);
    folder.names_line_3("shop/admin/profile.toml", "\n\npassword = \"secret\"\n", profile_error);
    let config_error = |_: &Path| config().expect_err("it is invalid").to_string();
    let text = fs::read_to_string(folder.path("shop/node-1/ringkv.toml")).expect("a text");
    let (_, after_node) = text.split_once("\n[listen]").expect("the second section");
    for wrong in ["id = ", "id = \"one\"", "id = 7", "number = 1"] {
        let text = format!("[node]\ndata_dir = \"data\"\n{wrong}\n[listen]{after_node}");
        folder.names_line_3("shop/node-1/ringkv.toml", &text, config_error);
    }
}

#[test]
fn secrets_passwords_and_backup_keys_mean_the_same() {
    let folder = Folder::init("ringkv.toml");
    fs::write(folder.path("secret"), format!("{}\n", "0123abcd".repeat(8))).expect("it is written");
    assert_eq!(folder.same("secret", read_secret), Ok("0123abcd".repeat(8)));

    let frame = |bytes: &[u8]| {
        let mut decoder = FrameDecoder::new(0, 1024);
        decoder.feed(bytes);
        decoder.next_frame().expect("a frame").expect("a whole one")
    };
    let node = Secret::load(&folder.path("secret")).expect("a secret");
    assert!(folder.same("secret", |path| {
        let secret = Secret::load(path).expect("a secret");
        let (client, challenge) = secret.challenge();
        let (_, response) = node.respond(&frame(&challenge), "a:1").expect("a challenge");
        client.finish(&frame(&response), "a:1").is_ok()
    }));

    // The key is read before the backup, which is empty.
    fs::create_dir(folder.path("backups")).expect("it is made");
    let restore = |_: &Path| folder.run("restore backups --config ringkv.toml --key key").error;
    folder.run("backup key key").exits(0);
    assert!(!folder.same("key", restore).contains("is no key file"));
    fs::write(folder.path("key"), "wrong\n").expect("it is written");
    assert!(folder.same("key", restore).contains("is no key file"));
}

#[test]
fn secrets_of_several_lines_are_refused_with_crlf() {
    let folder = Folder::init("ringkv.toml");
    let (path, lines) = (folder.path("secret"), format!("{0}\n{0}", "0123abcd".repeat(4)));
    fs::write(&path, format!("{lines}\r\n")).expect("it is written");
    assert_eq!(read_secret(&path), Ok(lines.clone()));
    assert!(Secret::load(&path).is_ok());
    for form in &FORMS[1..] {
        fs::write(&path, form(&format!("\n{lines}\n"))).expect("it is written");
        let why = read_secret(&path).expect_err("it is refused").why;
        assert!(why.starts_with("line 1 ends with CRLF") && why.contains("ringkv user passwd"), "{why}");
        // Blanks before a cluster secret are not a part of it.
        let why = Secret::load(&path).expect_err("it is refused").why;
        assert!(why.starts_with("line 2 ends with CRLF") && why.contains("stop all nodes"), "{why}");
        assert!(!why.contains("0123abcd"), "{why}");
    }

    let path = folder.path("ringkv.toml");
    let text = fs::read_to_string(&path).expect("a text");
    let password = |written: &str, line_end: &str| {
        let text = text.replace("\npassword = \"\"", &format!("\npassword = {written}"));
        let config =
            Config::parse(&text.replace('\n', line_end), &path).map_err(|error| error.to_string())?;
        Ok::<_, String>(config.resp.password.reveal().map(str::to_owned))
    };
    assert_eq!(password("'''a\nb'''", "\n"), Ok(Some("a\nb".to_owned())));
    assert!(password("'''a\nb'''", "\r\n").is_err_and(|why| why.contains("CRLF")));
    assert_eq!(password(r#""a\r\nb""#, "\r\n"), Ok(Some("a\r\nb".to_owned())));
}

#[test]
fn plans_and_reports_mean_the_same() {
    let folder = Folder::init("ringkv.toml --data-dir data");
    let restore = |_: &Path| {
        // The first time, there is none.
        drop(fs::remove_dir_all(folder.path("data")));
        folder.run("restore --empty --config ringkv.toml --plan plan")
    };
    folder.run("restore --empty --config ringkv.toml --write-plan plan").exits(0);
    assert_eq!(folder.same("plan", |path| restore(path).code), Some(0));

    let recover = |_: &Path| folder.run("recover --config ringkv.toml report");
    folder.run("recover --config ringkv.toml --report report").exits(0);
    assert_eq!(folder.same("report", |path| recover(path).code), Some(1), "no disk is lost");

    folder.names_line_3("report", "{\n\n?\n", |path| recover(path).error);
    folder.names_line_3("plan", "{\n\n?\n", |path| restore(path).error);
}
