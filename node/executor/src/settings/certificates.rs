//! Loads certificates, checks `dir` and resolves `bind` for a parked `CONFIG SET` on another thread.
//!
//! Each client has its own thread, so that a command can replace files that are stalled.

use super::config_command::{may_set_protected, pairs_of};
use super::file_io;
use crate::connection::ConnId;
use crate::connection::Wait;
use crate::connection::directory::Directory;
use crate::core::Core;
use crate::core::host::{Host, InstallTls};
use crate::executor::Executor;
use holdfast_config::{Config, DIRECTIVES, SetError, lookup};
use std::net::IpAddr;
use std::path::PathBuf;

/// Limits the threads. Further clients wait for one of them to finish.
const LOADERS_MAX: usize = 16;

pub(super) const TLS: &str = "tls-";
pub(super) const LDAP: &str = "ldap.";
/// The directives that reopen the listeners.
const LISTENING: [&str; 3] = ["bind", "port", "tls-port"];

fn affects_files(name: &str) -> bool {
    name.starts_with(TLS) || name.starts_with(LDAP) || name == "dir"
}

fn is_relevant(name: &str) -> bool {
    affects_files(name) || LISTENING.contains(&name)
}

/// Returns the host names that setting the directives `names` must resolve.
fn hosts_to_resolve(config: &Config, names: &[&str]) -> Vec<String> {
    if !names.iter().any(|it| LISTENING.contains(it)) {
        return Vec::new();
    }
    let words = config.get("bind").split_whitespace();
    let hosts = words.map(|it| it.strip_prefix('-').unwrap_or(it));
    let hosts = hosts.filter(|it| !matches!(*it, "*" | "::*") && it.parse::<IpAddr>().is_err());
    hosts.map(str::to_owned).collect()
}

/// What a `CONFIG SET` loads.
#[derive(PartialEq, Eq)]
struct Inputs {
    values: Vec<String>,
    loads_tls: bool,
    loads_ldap: bool,
    hosts: Vec<String>,
    dir: Option<PathBuf>,
}

impl Inputs {
    /// `config` is the result of setting `names`. Returns `None` if that loads nothing.
    fn of(config: &Config, names: &[&str]) -> Option<Inputs> {
        let [loads_tls, loads_ldap] =
            [TLS, LDAP].map(|prefix| names.iter().any(|it| it.starts_with(prefix)));
        let loads_files = loads_tls || loads_ldap;
        let relevant = DIRECTIVES
            .iter()
            .filter(|it| loads_files && affects_files(it.name));
        let hosts = hosts_to_resolve(config, names);
        let dir = names.contains(&"dir").then(|| config.dir());
        (loads_files || !hosts.is_empty() || dir.is_some()).then(|| Inputs {
            values: relevant.map(|it| config.get(it.name).to_owned()).collect(),
            loads_tls,
            loads_ldap,
            hosts,
            dir,
        })
    }

    fn load(&self, host: &dyn Host, config: &Config) -> Loaded {
        Loaded {
            directory: self.loads_ldap.then(|| host.open_directory(config)),
            tls: self.loads_tls.then(|| host.prepare_tls(config)),
            addresses: (!self.hosts.is_empty()).then(|| host.resolve_bind(&self.hosts)),
            dir_error: self.dir.as_ref().and_then(|it| host.can_use_dir(it).err()),
        }
    }
}

#[derive(Default)]
pub(super) struct Loaded {
    pub directory: Option<Result<Option<Box<dyn Directory>>, String>>,
    pub tls: Option<Result<InstallTls, String>>,
    pub addresses: Option<Box<dyn FnOnce() + Send>>,
    pub dir_error: Option<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    AwaitsThread,
    Loading,
    Loaded,
}

/// What has been loaded for one client.
#[derive(Default)]
pub(super) struct Certificates {
    stage: Stage,
    loaded: Vec<(Inputs, Loaded)>,
}

impl Certificates {
    /// Makes the next command load again. The results stay, because the current command may still
    /// be waiting for a quorum or a script.
    pub fn expire(&mut self) {
        self.stage = Stage::Idle;
    }
}

/// The configurations that a command or transaction is about to set.
#[derive(Default)]
pub(super) struct Plan {
    latest: Option<Box<Config>>,
    steps: Vec<(Inputs, Config)>,
}

impl Plan {
    /// Adds a `CONFIG SET`, unless it is invalid.
    pub fn add(&mut self, core: &Core, id: ConnId, argv: &[&[u8]]) {
        let pairs = pairs_of(argv).unwrap_or_default();
        let mut ids = pairs.iter().filter_map(|it| lookup(it.0));
        if !core.host.has_file_threads() || !ids.any(|it| is_relevant(DIRECTIVES[it].name)) {
            return;
        }
        let mut new = self.latest.as_deref().unwrap_or(&core.config).clone();
        if let Ok(names) = new.set_all(&pairs, may_set_protected(core, id)) {
            self.steps
                .extend(Inputs::of(&new, &names).map(|it| (it, new.clone())));
            self.latest = Some(Box::new(new));
        }
    }

    /// Returns whether all steps have been loaded. Otherwise the client is retried later.
    pub fn ensure_loaded(self, ex: &mut Executor, id: ConnId) -> bool {
        if self.steps.is_empty() {
            return true;
        }
        let io = &mut ex.shared_settings.io;
        let own = &mut io.waiters.entry(id).or_default().certificates;
        // Another client may have changed the configuration meanwhile.
        let is_same = (own.loaded.iter().map(|it| &it.0)).eq(self.steps.iter().map(|it| &it.0));
        match own.stage {
            Stage::Loaded if is_same => return true,
            Stage::Loading => {}
            _ if io.loaders == LOADERS_MAX => own.stage = Stage::AwaitsThread,
            _ => {
                (own.stage, io.loaders) = (Stage::Loading, io.loaders + 1);
                file_io::spawn(ex, move |host| {
                    let loaded = Vec::from_iter(self.steps.into_iter().map(|(inputs, config)| {
                        let loaded = inputs.load(host, &config);
                        (inputs, loaded)
                    }));
                    Box::new(move |ex| on_loaded(ex, id, loaded))
                });
                // A host without threads has already finished.
                let waiter = ex.shared_settings.io.waiters.get(&id);
                return waiter.is_some_and(|it| it.certificates.stage == Stage::Loaded);
            }
        }
        false
    }
}

fn on_loaded(ex: &mut Executor, id: ConnId, loaded: Vec<(Inputs, Loaded)>) {
    let io = &mut ex.shared_settings.io;
    io.loaders -= 1;
    let own = io.waiters.get_mut(&id).map(|it| &mut it.certificates);
    if let Some(own) = own.filter(|it| it.stage == Stage::Loading) {
        (own.stage, own.loaded) = (Stage::Loaded, loaded);
        ex.core.wake_client(id, Wait::Files);
    }
    for (id, waiter) in &io.waiters {
        if waiter.certificates.stage == Stage::AwaitsThread {
            ex.core.wake_client(*id, Wait::Files);
        }
    }
}

/// Returns the certificates for `new`, in which `names` have been set. They are loaded here only if
/// there is no [`Plan`], as on a host without threads. Fails if the plan was for other values.
pub(super) fn take(
    ex: &mut Executor,
    client: Option<ConnId>,
    new: &Config,
    names: &[&str],
) -> Result<Loaded, SetError> {
    let Some(inputs) = Inputs::of(new, names) else {
        return Ok(Loaded::default());
    };
    let waiter = client.and_then(|id| ex.shared_settings.io.waiters.get_mut(&id));
    let planned = waiter.map(|it| &mut it.certificates.loaded);
    let Some(planned) = planned.filter(|it| !it.is_empty()) else {
        return Ok(inputs.load(&*ex.core.host, new));
    };
    match planned.iter().position(|it| it.0 == inputs) {
        Some(at) => Ok(planned.remove(at).1),
        None => Err(SetError::Refused {
            name: names[0].into(),
            reason: "It depends on another CONFIG SET that failed or came between. Try again"
                .into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_names_in_bind_need_a_thread() {
        let mut config = Config::default();
        assert!(Inputs::of(&config, &["bind"]).is_none());
        config.force("bind", "::1 a -b").expect("set");
        for name in LISTENING {
            assert!(is_relevant(name));
            assert_eq!(Inputs::of(&config, &[name]).expect(name).hosts, ["a", "b"]);
        }
    }

    #[test]
    fn dir_needs_a_thread_and_depends_on_no_other_directive() {
        let config = Config::default();
        let inputs = Inputs::of(&config, &["dir"]).expect("a check");
        assert!(inputs.dir == Some(config.dir()) && inputs.values.is_empty());
    }
}
