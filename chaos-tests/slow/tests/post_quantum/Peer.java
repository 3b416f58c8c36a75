// A java-spiffe workload with the same interface as go/post_quantum_peer.go.
import io.spiffe.provider.SpiffeSslContextFactory;
import io.spiffe.provider.SpiffeSslContextFactory.SslContextOptions;
import io.spiffe.workloadapi.DefaultX509Source;
import io.spiffe.workloadapi.DefaultX509Source.X509SourceOptions;
import java.io.IOException;
import java.net.InetAddress;
import java.time.Duration;
import java.util.Scanner;
import javax.net.ssl.SSLServerSocket;

public class Peer {
    public static void main(String[] args) throws Exception {
        var source = DefaultX509Source.newSource(X509SourceOptions.builder().initTimeout(Duration.ofMinutes(1)).build());
        var options = SslContextOptions.builder().x509Source(source).sslProtocol("TLSv1.3").acceptAnySpiffeId().build();
        var sockets = SpiffeSslContextFactory.getSslContext(options).getServerSocketFactory();
        var listener = (SSLServerSocket) sockets.createServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
        listener.setNeedClientAuth(true);
        new Thread(() -> serve(listener)).start();
        System.out.println("127.0.0.1:" + listener.getLocalPort());

        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var address = lines.nextLine().split(":");
            // A new context cannot resume a session, which would skip verification.
            var client = SpiffeSslContextFactory.getSslContext(options).getSocketFactory();
            try (var socket = client.createSocket(address[0], Integer.parseInt(address[1]))) {
                socket.setSoTimeout(30_000);
                socket.getOutputStream().write("GET / HTTP/1.0\r\n\r\n".getBytes());
                System.out.println(new String(socket.getInputStream().readAllBytes()).replaceAll("\\s+", " "));
            } catch (IOException error) {
                System.out.println(error.toString().replaceAll("\\s+", " "));
            }
        }
        System.exit(0);
    }

    static void serve(SSLServerSocket listener) {
        while (true) {
            try (var socket = listener.accept()) {
                socket.getInputStream().read(new byte[4096]);
                socket.getOutputStream().write("HTTP/1.0 200 OK\r\n\r\nhello over mTLS\n".getBytes());
            } catch (IOException error) {
                System.err.println(error);
            }
        }
    }
}
