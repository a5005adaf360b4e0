//! Runs the operator's shell command that restarts a node.

use holdfast_planner::cluster::Node;
use holdfast_planner::report::split_address;
use std::hash::{DefaultHasher, Hasher};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

const PLACEHOLDERS: [&str; 5] = ["{address}", "{host}", "{port}", "{hostname}", "{id}"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
pub struct Hook(String);

impl Hook {
    /// # Errors
    /// The command has no placeholder, and would thus restart the same nodes every time.
    pub fn parse(template: &str) -> Result<Hook, String> {
        match PLACEHOLDERS.iter().any(|it| template.contains(it)) {
            true => Ok(Hook(template.to_owned())),
            false => Err(format!(
                "the command must name the node with one of {}",
                PLACEHOLDERS.join(" ")
            )),
        }
    }

    /// Returns a hash that is too short to reveal the command.
    pub fn fingerprint(&self) -> u16 {
        let mut hasher = DefaultHasher::new();
        hasher.write(self.0.as_bytes());
        hasher.finish() as u16
    }

    /// Returns the command for a node.
    ///
    /// # Errors
    /// A value is empty, or has characters that a shell interprets. Nodes announce their addresses
    /// on the unauthenticated cluster bus, and no quoting is safe within a command for `ssh`.
    pub fn command(&self, node: &Node) -> Result<String, String> {
        let (host, port) = split_address(&node.name).unwrap_or_default();
        let values = [
            &node.name,
            host,
            &port.to_string(),
            &node.peer.hostname,
            node.id(),
        ];
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let mut command = self.0.clone();
        for (placeholder, value) in PLACEHOLDERS.into_iter().zip(values) {
            let is_safe =
                !value.is_empty() && !value.starts_with('-') && value.chars().all(is_plain);
            if command.contains(placeholder) && !is_safe {
                return Err(format!(
                    "cannot use {value:?} as the {placeholder} of {:?}",
                    node.name
                ));
            }
            command = command.replace(placeholder, value);
        }
        Ok(command)
    }

    /// Checks that each node gets a command of its own.
    ///
    /// # Errors
    /// Those of [`Hook::command`], or one command would have to restart two nodes.
    pub fn check<'a>(&self, nodes: impl Iterator<Item = &'a Node>) -> Result<(), String> {
        let mut commands = std::collections::BTreeMap::new();
        for node in nodes {
            if let Some(other) = commands.insert(self.command(node)?, &node.name) {
                return Err(format!(
                    "--exec yields the same command for {other} and {}",
                    node.name
                ));
            }
        }
        Ok(())
    }

    /// # Errors
    /// The command fails, or does not exit within `timeout`. It is not killed, because it may be the
    /// new server itself.
    pub fn run(&self, node: &Node, timeout: Duration) -> Result<(), String> {
        let command = self.command(node)?;
        let failed = |cause: String| format!("the command to restart {} {cause}", node.name);
        let child = Command::new("sh")
            .args(["-c", &command])
            .stdin(Stdio::null())
            // Ctrl-C must not reach the servers that the command has started.
            .process_group(0)
            .spawn();
        let mut child = child.map_err(|error| failed(format!("did not start: {error}")))?;
        let began = Instant::now();
        while began.elapsed() < timeout {
            match child
                .try_wait()
                .map_err(|error| failed(format!("failed: {error}")))?
            {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(failed(format!("failed ({status})"))),
                None => sleep(POLL_INTERVAL),
            }
        }
        Err(failed(format!(
            "is still running after {} s",
            timeout.as_secs()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_and_distinct_values_reach_the_shell() {
        let node = |name: &str| Node {
            name: name.into(),
            ..Node::default()
        };
        let hook = Hook::parse("ssh {host} restart").unwrap();
        assert_eq!(hook.command(&node("[::1]:7")).unwrap(), "ssh ::1 restart");
        for name in ["a;b:7", "$(a):7", "-oProxy:7"] {
            assert!(hook.command(&node(name)).is_err(), "{name}");
        }
        assert!(hook.check([node("a:1"), node("b:1")].iter()).is_ok());
        assert!(hook.check([node("a:1"), node("a:2")].iter()).is_err());
        assert!(Hook::parse("systemctl restart holdfast").is_err());
    }
}
