//! The directory of a node that `ringkv serve --data` or `ringkv demo` configures from its options.
//!
//! ```text
//!   ringkv.toml   the options of the last start, and the user's changes to all other keys
//!   data/         the data directory
//! ```

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use engine_node::config::{Config, own_dir};
use engine_node::data_dir::identity;
use engine_node::host::files;
use net::credentials::read_text;
use toml_edit::DocumentMut;

use super::settings::{INVALID, Settings, set};

/// The first line of the configuration. Options never change a file without it, because they may not fit that node.
const MARK: &str = "# `ringkv serve --data` or `ringkv demo` writes its options into this file, and keeps all other changes.";

/// The sections and keys that name files with credentials.
const CREDENTIALS: [(&str, &str); 5] = [
    ("security", "ca_file"),
    ("security", "certificate_file"),
    ("security", "key_file"),
    ("security", "secret_file"),
    ("resp", "password_file"),
];

/// The directory, as an absolute path.
pub struct NodeDir(PathBuf);

/// The configuration of an earlier start.
pub struct Earlier {
    text: String,
    pub config: Config,
}

impl NodeDir {
    pub fn new(dir: &Path) -> Result<NodeDir> {
        Ok(NodeDir(std::path::absolute(dir).with_context(|| format!("cannot find {}", dir.display()))?))
    }

    pub fn config(&self) -> PathBuf {
        self.0.join("ringkv.toml")
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the data directory of the next start.
    pub fn data_dir(&self) -> Result<PathBuf> {
        Ok(match self.read()? {
            Some(earlier) if !earlier.text.contains(&own_dir::note(&earlier.config.node.data_dir)) => {
                Config::load(&self.config())?.node.data_dir
            }
            _ => self.data()?.into(),
        })
    }

    /// Returns the configuration of an earlier start, if there was one.
    pub fn read(&self) -> Result<Option<Earlier>> {
        // A node in `data/` would be empty, and would create a new cluster.
        ensure!(
            !["IDENTITY", "core-0"].iter().any(|name| self.0.join(name).exists()),
            "{} is the data directory of a node; start that node with `ringkv serve --config FILE`",
            self.0.display()
        );
        let path = self.config();
        let text = match read_text(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        ensure!(
            text.contains(MARK),
            "{0} was not written by this command; start its node with `ringkv serve --config {0}`, or choose another \
             directory",
            path.display()
        );
        let config = Config::parse(&text, &path)?;
        Ok(Some(Earlier { text, config }))
    }

    /// Returns the first configuration of the directory, with the values of `base` and the options.
    pub fn first(&self, mut base: DocumentMut, settings: &Settings) -> Result<DocumentMut> {
        settings.fill(&mut base)?;
        set(&mut base, "node", "data_dir", self.data()?);
        Ok(format!("{MARK}\n{}\n{base}", own_dir::note(Path::new(&self.data()?))).parse()?)
    }

    /// Returns an earlier configuration with the options.
    pub fn next(&self, earlier: &Earlier, settings: &Settings) -> Result<DocumentMut> {
        let note = own_dir::note(&earlier.config.node.data_dir);
        let mut document: DocumentMut =
            earlier.text.replace(&note, &own_dir::note(Path::new(&self.data()?))).parse()?;
        if earlier.text.contains(&note) {
            set(&mut document, "node", "data_dir", self.data()?);
        }
        // The note no longer records the former directory, so credentials in it would stop following.
        for (section, key) in CREDENTIALS {
            let path = document.get(section).and_then(|it| it.get(key)?.as_str()).map(PathBuf::from);
            if let Some((_, rest)) = path.as_deref().and_then(|path| own_dir::split(&earlier.text, path))
                && self.0.join(rest).exists()
            {
                set(&mut document, section, key, rest.display().to_string());
            }
        }
        settings.without_addresses_of(&earlier.config).fill(&mut document)?;
        Ok(document)
    }

    /// Saves a configuration. Changes nothing if it is invalid, or does not fit the data.
    pub fn write(&self, document: &DocumentMut) -> Result<Config> {
        let text = document.to_string();
        let mut config = Config::parse(&text, &self.config()).context(INVALID)?;
        let typed = config.node.data_dir.as_path();
        config.node.data_dir = self.0.join(own_dir::split(&text, typed).map_or(typed, |(_, rest)| rest));
        identity::check(&config)?;
        self.save(&text)?;
        Ok(config)
    }

    /// Undoes [`NodeDir::write`].
    pub fn restore(&self, earlier: Option<&Earlier>) -> Result<()> {
        match earlier {
            Some(earlier) => self.save(&earlier.text),
            None => Ok(fs::remove_file(self.config())?),
        }
    }

    fn save(&self, text: &str) -> Result<()> {
        let path = self.config();
        // A node must be able to start on a full disk.
        if read_text(&path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        fs::create_dir_all(&self.0)
            .and_then(|()| files::replace(&path, text.as_bytes()))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the whole path, because a relative one could also mean a directory under the working directory.
    fn data(&self) -> Result<String> {
        let data = self.0.join("data");
        Ok(data.to_str().with_context(|| format!("{} is not UTF-8", data.display()))?.to_owned())
    }
}
