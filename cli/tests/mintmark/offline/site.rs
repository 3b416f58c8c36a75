//! A minimal static file server.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

pub struct Site {
    address: std::net::SocketAddr,
    asked: Arc<AtomicU32>,
}

impl Site {
    /// Serves a directory for the duration of the test.
    pub fn serve(folder: &Path) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let asked = Arc::new(AtomicU32::new(0));
        let (folder, count) = (folder.to_owned(), Arc::clone(&asked));
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                count.fetch_add(1, Ordering::Relaxed);
                answer(stream.unwrap(), &folder);
            }
        });
        Self { address, asked }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// How many files were asked for.
    pub fn asked(&self) -> u32 {
        self.asked.load(Ordering::Relaxed)
    }
}

fn answer(mut stream: TcpStream, folder: &Path) {
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
    let first = lines.next().unwrap().unwrap();
    while lines.next().is_some_and(|line| !line.unwrap().is_empty()) {}
    let path = first.split(' ').nth(1).unwrap().trim_start_matches('/');
    let found: PathBuf = folder.join(path);
    let (status, content) = match std::fs::read(found) {
        _ if path.starts_with("fails") => ("500 Internal Server Error", b"on purpose".to_vec()),
        Ok(content) if content == b"gone" => ("410 Gone", content),
        Ok(content) => ("200 OK", content),
        Err(_) => ("404 Not Found", b"no such file".to_vec()),
    };
    let length = content.len();
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
    // A client that has seen enough is gone.
    let _ = stream.write_all(head.as_bytes());
    let _ = stream.write_all(&content);
}
