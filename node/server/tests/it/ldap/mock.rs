//! An LDAP server that accepts almost any password, even an empty one, and can hang or misbehave.

use crate::harness::cluster::free_port;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

pub struct Mock {
    pub url: String,
    binds: AtomicUsize,
    gate: Mutex<()>,
}

impl Mock {
    pub fn start() -> Arc<Mock> {
        let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
        let url = format!("ldap://{}", listener.local_addr().unwrap());
        let mock = Arc::new(Mock {
            url,
            binds: AtomicUsize::new(0),
            gate: Mutex::new(()),
        });
        let shared = mock.clone();
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let mock = shared.clone();
                thread::spawn(move || mock.serve(socket));
            }
        });
        mock
    }

    /// Returns the number of bind requests received, except those that are refused.
    pub fn binds(&self) -> usize {
        self.binds.load(Ordering::SeqCst)
    }

    /// Delays the responses to bind requests until the result is dropped.
    pub fn hang(&self) -> MutexGuard<'_, ()> {
        self.gate.lock().unwrap()
    }

    /// Serves requests of less than 128 bytes.
    fn serve(&self, mut socket: TcpStream) -> io::Result<()> {
        loop {
            let mut header = [0; 2];
            socket.read_exact(&mut header)?;
            let mut request = vec![0; header[1].into()];
            socket.read_exact(&mut request)?;
            let (tag, code) = match request[3] {
                0x60 if request.ends_with(b"holdfast-health-check") => (0x61, 49),
                0x60 if request.ends_with(b"locked-account") => (0x61, 53),
                0x60 => {
                    self.binds.fetch_add(1, Ordering::SeqCst);
                    drop(self.gate.lock());
                    (0x61, 0)
                }
                0x63 => (0x65, 0),
                // Refuse StartTLS.
                _ => (0x78, 2),
            };
            // The response ends with a message that is not UTF-8.
            let valid = [
                0x30, 13, 2, 1, request[2], tag, 8, 10, 1, code, 4, 0, 4, 1, 0xfc,
            ];
            socket.write_all(match () {
                () if request.ends_with(b"empty-response") => b"\x30\0",
                () if request.ends_with(b"huge-response") => b"\x30\x84\xff\xff\xff\xff",
                () => &valid,
            })?;
        }
    }
}
