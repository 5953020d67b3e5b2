//! `ringkv doctor`: checks whether this machine can run a node.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use engine_node::config::Config;
use engine_node::host::examine::{Finding, Verdict, examine};
use engine_node::store::rocks::RocksLibrary;
use serde_json::json;

use super::{Output, settings};

#[derive(Debug, Args)]
pub struct Doctor {
    /// The configuration file of the node. If it is not given, the shipped configuration is checked.
    #[arg(long)]
    config: Option<PathBuf>,
    /// The data directory to check instead of the configured one.
    #[arg(long, value_parser = super::path())]
    data_dir: Option<PathBuf>,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

impl Doctor {
    pub(super) fn run(self) -> Result<ExitCode> {
        let mut config = match &self.config {
            Some(path) => Config::load(path)?,
            None => Config::parse(settings::SHIPPED, Path::new("the shipped ringkv.toml"))?,
        };
        let is_own_dir = self.config.is_some() && self.data_dir.is_none();
        if let Some(data_dir) = self.data_dir {
            config.node.data_dir = data_dir;
        }
        engine_node::host::raise_limits();
        engine_node::host::cores::follow(&mut config);
        let mut findings = examine(&config);
        findings.insert(2, rocksdb(RocksLibrary::find()));
        if is_own_dir && let Err(error) = engine_node::data_dir::identity::check(&config) {
            findings.push(Finding {
                subject: "data_dir",
                verdict: Verdict::Fault,
                found: error.to_string(),
                remedy: None,
            });
        }
        let fit = findings.iter().all(|finding| finding.verdict != Verdict::Fault);
        match self.output {
            Output::Text => show(&findings, fit),
            Output::Json => println!("{}", in_json(&findings, fit)),
        }
        Ok(ExitCode::from(u8::from(!fit)))
    }
}

fn rocksdb(library: Option<RocksLibrary>) -> Finding {
    let finding = |verdict, found, remedy| Finding { subject: "RocksDB", verdict, found, remedy };
    let Some(RocksLibrary { version, path, has_hardware_checksums }) = library else {
        return finding(Verdict::Unknown, "the library does not describe itself".to_owned(), None);
    };
    let place = path.map_or("compiled in".to_owned(), |path| format!("prebuilt, from {}", path.display()));
    if has_hardware_checksums {
        return finding(Verdict::Good, format!("{version}, {place}; checksums in hardware"), None);
    }
    let found = format!("{version}, {place}; checksums in software, which costs CPU time for large values");
    let remedy = "`ROCKSDB_COMPILE=1 cargo build --release` in a clone of the repository builds a self-contained binary \
                  with checksums in hardware";
    finding(Verdict::Advice, found, Some(remedy.to_owned()))
}

fn show(findings: &[Finding], fit: bool) {
    for Finding { subject, verdict, found, remedy } in findings {
        println!("{:<6} {subject:<16} {found}", word(*verdict));
        if let Some(remedy) = remedy {
            println!("{:<6} {:<16} -> {remedy}", "", "");
        }
    }
    let advice = findings.iter().filter(|finding| finding.verdict == Verdict::Advice).count();
    match (fit, advice) {
        (false, _) => {
            println!("a node cannot run safely on this machine; fix what is marked FAULT")
        }
        (true, 0) => println!("all checks passed"),
        (true, _) => println!("a node can run on this machine; see {advice} recommendations above"),
    }
}

fn in_json(findings: &[Finding], fit: bool) -> serde_json::Value {
    let list: Vec<_> = findings
        .iter()
        .map(|Finding { subject, verdict, found, remedy }| {
            json!({"subject": subject, "verdict": word(*verdict).to_lowercase(), "found": found, "remedy": remedy})
        })
        .collect();
    json!({"fit": fit, "findings": list})
}

fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Good => "ok",
        Verdict::Advice => "advice",
        Verdict::Fault => "FAULT",
        Verdict::Unknown => "n/a",
    }
}
