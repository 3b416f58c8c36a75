//! Connection reuse.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_pool_reuses_a_connection_until_the_server_closes_it() {
    let World {
        web, mut servers, ..
    } = World::new(&[]);
    let address = Address::parse("127.0.0.1:0").unwrap();
    let mut listener = web.host.network.listen(&address).await.unwrap();
    let url: WebAddress = format!("http://{}/", listener.local_address())
        .parse()
        .unwrap();
    servers.spawn(async move {
        for connection in 0..2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            for _ in 0..2 {
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{connection}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            // Close the connection while it is in the pool.
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
    let pool = ConnectionPool::default();
    for connection in ["0", "0", "1", "1"] {
        let request = web.get_request(&url).unwrap().retries(Retries::NONE);
        assert_eq!(request.pool(&pool).send().await.unwrap().body(), connection);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
