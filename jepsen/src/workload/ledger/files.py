"""Files that are each written, synced and renamed into place.

keep DIRECTORY: reads the number of each file, and prints it when it is there for good.
audit DIRECTORY: prints whether all are right, then their numbers.
"""
import os, random, sys

DIRECTORIES = 16
BYTES_MAX = 8192


def content(number):
    draw = random.Random(number)
    return draw.randbytes(draw.randrange(1, BYTES_MAX))


def sync(path):
    file = os.open(path, os.O_RDONLY)
    os.fsync(file)
    os.close(file)


def keep(directory):
    for at in range(DIRECTORIES):
        os.makedirs(os.path.join(directory, str(at)), exist_ok=True)
    sync(directory)
    for line in sys.stdin:
        number = int(line)
        place = os.path.join(directory, str(number % DIRECTORIES))
        fresh = os.path.join(place, 'fresh')
        with open(fresh, 'wb') as file:
            file.write(content(number))
            file.flush()
            os.fsync(file.fileno())
        os.rename(fresh, os.path.join(place, str(number)))
        sync(place)
        print(number, flush=True)


def fail(error):
    raise error


def audit(directory):
    found = []
    # Else a directory that cannot be read would pass for an empty one.
    for place, _, names in os.walk(directory, onerror=fail):
        for name in filter(str.isdigit, names):
            with open(os.path.join(place, name), 'rb') as file:
                if file.read() != content(int(name)):
                    return print(f'file {name} has other content')
            found.append(name)
    print('ok')
    print(*found)


command, directory = sys.argv[1:]
{'keep': keep, 'audit': audit}[command](directory)
