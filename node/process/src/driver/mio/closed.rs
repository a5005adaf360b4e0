//! Reads closed connections ahead of open ones, while the driver [catches up](crate::driver::catch_up).

use super::{MioDriver, READING_US_MAX};
use crate::driver::catch_up::{hung_up, unread_bytes};
use holdfast_executor::executor::ConnId;

impl MioDriver {
    /// Starts to catch up if no input has been executed for long, or if an I/O
    /// thread has yet to read a closed connection's.
    pub(super) fn notice_stall(&mut self) {
        let now_us = self.clock.now().mono_us;
        if self.catch_up.begins(now_us) {
            let own = self.sockets.iter().flatten().map(|it| it.conn);
            let mut all: Vec<ConnId> = own.chain(self.remotes.all()).collect();
            // This thread's sockets are listed in the order in which their input arrived.
            let ready: std::collections::HashMap<u32, usize> = self
                .stalled
                .iter()
                .chain(&self.unread)
                .copied()
                .zip(0..)
                .collect();
            let id = |it: &ConnId| self.executor.core.conns.get(*it).map(|c| c.id);
            all.sort_by_cached_key(|it| (ready.get(&it.index).unwrap_or(&usize::MAX), id(it)));
            self.catch_up.unexamined = all;
            self.accept_pending = true;
            if self.can_accept() {
                self.accept();
            }
        }
        for conn in self.remotes.take_closed(&self.executor) {
            self.catch_up.begin_for(conn, now_us);
        }
    }

    /// Executes the input of closed connections. Returns whether open ones may continue.
    #[cold]
    pub(super) fn drain_closed(&mut self) -> bool {
        let has_accepted = !self.catch_up.unexamined.is_empty();
        let unexamined = self.catch_up.unexamined.drain(..);
        for conn in hung_up(unexamined.filter_map(|it| self.executor.core.conns.get(it))) {
            self.executor.on_hang_up(conn);
            self.catch_up.closed.push_back(conn);
            self.catch_up.has_found = true;
        }
        // The backlog is in order of arrival, so the clients after a portion of open ones wait too.
        self.catch_up.has_backlog &= !(has_accepted && self.catch_up.closed.is_empty());
        for conn in std::mem::take(&mut self.catch_up.drained) {
            self.read_closed(conn);
        }
        let end_us = self.clock.now().mono_us + READING_US_MAX;
        while let Some(&conn) = self.catch_up.closed.front()
            && self.executor.takes_input()
            && self.clock.now().mono_us < end_us
        {
            let is_reading = self.remotes.execute_one(&mut self.executor, conn);
            let may_have_input = self.executor.wants_bytes(conn) && {
                let c = &self.executor.core.conns[conn];
                // TLS has a buffer of its own.
                !c.input.is_over() && (is_reading || c.info.tls || unread_bytes(c.info.fd) > 0)
            };
            if may_have_input && self.remotes.has(conn) {
                std::thread::yield_now();
                break;
            }
            if !may_have_input || !self.read_closed(conn) {
                self.catch_up.closed.pop_front();
                self.catch_up.drained.push(conn);
            }
        }
        if self.executor.takes_input() {
            self.handle_remote_events();
        }
        self.catch_up.has_backlog &= self.can_accept();
        self.catch_up.ends(self.clock.now().mono_us)
    }

    /// Reads a closed connection once, if this thread owns it, and executes its commands. Returns
    /// whether it can be read again.
    fn read_closed(&mut self, conn: ConnId) -> bool {
        match self.sockets.get_mut(conn.index as usize) {
            Some(Some(s)) if s.conn == conn && self.executor.takes_input() => {
                (s.peer_closed, s.listed) = (true, true);
            }
            _ => return false,
        }
        self.unread.retain(|it| *it != conn.index);
        self.stalled.retain(|it| *it != conn.index);
        let has_more = self.read_one(conn.index, &mut 0);
        self.unread.extend(has_more.then_some(conn.index));
        self.executor.on_reads(&self.reads, &self.buffer);
        self.reads.clear();
        has_more
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Clock;
    use crate::driver::mio::prepare;
    use crate::driver::remote::tests::executor;
    use holdfast_executor::config::Config;
    use holdfast_executor::executor::AcceptInfo;
    use holdfast_net::tls::Tls;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_closed_connection_is_not_read_while_blocked_clients_are_being_served() {
        const WAITING: usize = 300;
        let dir = tempfile::tempdir().unwrap();
        let (path, mut config) = (dir.path().join("socket"), Config::default());
        config.force("port", "0").unwrap();
        config.force("io-threads", "1").unwrap();
        config.force("unixsocket", path.to_str().unwrap()).unwrap();
        let (_handle, parts, _ends) = prepare().unwrap();
        let driver = MioDriver::new(parts, executor(config), Clock::default(), Tls::default());
        let mut driver = driver.unwrap();
        let mut client = UnixStream::connect(path).unwrap();
        client.write_all(b"SET late v\r\n").unwrap();
        drop(client);
        driver.accept();
        let conn = driver.sockets.iter().flatten().next().unwrap().conn;

        let push = format!("RPUSH k{}\r\n", " x".repeat(WAITING));
        for command in std::iter::repeat_n("BLPOP k 0\r\n", WAITING).chain([&*push]) {
            let id = driver.executor.on_accept(AcceptInfo::default()).unwrap();
            driver.executor.on_bytes(id, command.as_bytes());
        }
        assert!(!driver.executor.takes_input());
        let fd = driver.executor.core.conns[conn].info.fd;
        assert!(!driver.read_closed(conn) && unread_bytes(fd) > 0);

        (0..WAITING).for_each(|_| driver.executor.end_turn());
        // An earlier connection with the same index does not stand for this one.
        let serial = conn.serial.wrapping_sub(1);
        assert!(!driver.read_closed(ConnId { serial, ..conn }) && unread_bytes(fd) > 0);
        assert!(driver.read_closed(conn));
        assert_eq!(driver.executor.core.engine.dbsize(0), 1);
    }
}
