"""Echoes TCP and UDP on a loopback port, and appends each datagram to the file `datagrams`.

The program waits for a port that is taken, and closes its sockets while the file `leave` exists.
"""

import contextlib
import os
import select
import socket
import sys
import threading
import time

ADDRESS = ("127.0.0.1", int(sys.argv[1]))


def echo(client):
    with client, contextlib.suppress(OSError):
        while data := client.recv(65536):
            client.sendall(data)


def serve():
    with socket.create_server(ADDRESS) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(ADDRESS)
        while not os.path.exists("leave"):
            ready = select.select([tcp, udp], [], [], 0.05)[0]
            if tcp in ready:
                threading.Thread(target=echo, args=(tcp.accept()[0],)).start()
            if udp in ready:
                data, sender = udp.recvfrom(65536)
                with open("datagrams", "ab") as log:
                    log.write(data + b"\n")
                udp.sendto(data, sender)


while True:
    if not os.path.exists("leave"):
        with contextlib.suppress(OSError):
            serve()
    time.sleep(0.05)
