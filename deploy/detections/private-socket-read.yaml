title: Data read through a server's admin socket
name: private_socket_read
id: 8f080288-642b-535b-98a8-547a7faad126
status: stable
description: The admin socket bypasses operator roles. This is expected during local administration on a server.
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: private-socket.read
  condition: selection
fields: [action]
level: low
