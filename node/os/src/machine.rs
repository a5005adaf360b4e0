//! The memory, name and addresses of the machine or container in which this process runs.

use holdfast_config::Machine;
use std::net::{IpAddr, UdpSocket};

/// Collects the facts for [`holdfast_config::Config::adapt_to`].
pub fn describe() -> Machine {
    Machine {
        memory_bytes: crate::memory::limit(),
        hostname: rustix::system::uname().nodename().to_string_lossy().into(),
        has_address,
    }
}

/// Tests an address with a socket, because a service's sandbox may forbid listing the interfaces.
fn has_address(ip: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, only connecting rejects a foreign address. It sends nothing.
    let socket = UdpSocket::bind((ip, 0));
    !ip.is_unspecified() && socket.and_then(|it| it.connect(it.local_addr()?)).is_ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_machine_has_memory_and_a_loopback_address() {
        let machine = super::describe();
        assert!(machine.memory_bytes > 0);
        assert!((machine.has_address)([127, 0, 0, 1].into()));
    }
}
