//! An in-memory file system for exported keys. Unlike the simulated disk, it has symbolic links and no faults.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use async_trait::async_trait;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_SECRET, StoreBackend};

#[derive(Clone)]
enum Node {
    Directory,
    File(Vec<u8>),
    Link(PathBuf),
}

pub struct Tmpfs {
    nodes: Mutex<BTreeMap<PathBuf, Node>>,
    on_change: Box<dyn Fn(&Self) + Send + Sync>,
}

impl fmt::Debug for Tmpfs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tmpfs")
    }
}

impl Tmpfs {
    pub fn new(on_change: impl Fn(&Self) + Send + Sync + 'static) -> Self {
        Self {
            nodes: Mutex::default(),
            on_change: Box::new(on_change),
        }
    }

    fn get(&self, path: &Path) -> io::Result<Node> {
        let node = self.nodes.lock().unwrap().get(path).cloned();
        node.ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn put(&self, path: &Path, node: Node) -> io::Result<()> {
        self.nodes.lock().unwrap().insert(path.to_owned(), node);
        (self.on_change)(self);
        Ok(())
    }

    /// Follows `path` and its links from `directory`.
    fn resolve(&self, directory: PathBuf, path: &Path) -> PathBuf {
        path.iter().fold(directory, |directory, name| {
            let next = directory.join(name);
            match self.get(&next) {
                Ok(Node::Link(target)) => self.resolve(directory, &target),
                _ => next,
            }
        })
    }
}

#[async_trait]
impl Disk for Tmpfs {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.get(&self.resolve(PathBuf::new(), path))? {
            Node::File(content) => Ok(content),
            _ => Err(ErrorKind::IsADirectory.into()),
        }
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>> {
        Ok(Box::new(io::Cursor::new(self.read(path)?)))
    }

    fn write_atomic(&self, path: &Path, content: &[u8], _mode: u32) -> io::Result<()> {
        self.put(path, Node::File(content.to_vec()))
    }

    fn append(&self, _path: &Path, _content: &[u8]) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn replace_with_link(&self, path: &Path, target: &Path) -> io::Result<()> {
        self.put(path, Node::Link(target.to_owned()))
    }

    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        match self.get(path)? {
            Node::Link(target) => Ok(Some(target)),
            _ => Ok(None),
        }
    }

    fn create_dir_all(&self, path: &Path, _mode: u32) -> io::Result<()> {
        self.put(path, Node::Directory)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.get(path).is_ok())
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.remove_file(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.nodes
            .lock()
            .unwrap()
            .remove(path)
            .ok_or(ErrorKind::NotFound)?;
        (self.on_change)(self);
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let nodes = self.nodes.lock().unwrap();
        let children = nodes.keys().filter(|one| one.parent() == Some(path));
        Ok(children
            .filter_map(|one| Some(one.file_name()?.to_str()?.to_owned()))
            .collect())
    }

    fn permission_bits(&self, path: &Path) -> io::Result<u32> {
        self.get(path).map(|_| MODE_SECRET)
    }

    fn lock_exclusive(&self, _path: &Path) -> io::Result<Box<dyn DiskLock>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn open_store(&self, _path: &Path) -> io::Result<Box<dyn StoreBackend>> {
        Err(ErrorKind::Unsupported.into())
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}
