"""Money that moves between accounts, each time in one transaction with a line in the ledger.

keep DIRECTORY: reads the number of each transaction, and prints it when it is committed.
audit DIRECTORY: prints whether all is right, then the ledger.
"""
import os, random, sqlite3, sys

ACCOUNTS = 50
EACH = 100


def keep(db):
    # Syncs the directory when a transaction's journal is removed: with less, a crash may take the last one back.
    db.execute('pragma synchronous = extra')
    db.execute('begin immediate')
    db.execute('create table if not exists account (id integer primary key, money integer)')
    db.execute('create table if not exists ledger (id integer primary key)')
    db.executemany('insert or ignore into account values (?, ?)', [(i, EACH) for i in range(ACCOUNTS)])
    db.execute('commit')
    for line in sys.stdin:
        number = int(line)
        draw = random.Random(number)
        a, b, money = draw.randrange(ACCOUNTS), draw.randrange(ACCOUNTS), draw.randrange(1, 20)
        db.execute('begin immediate')
        db.execute('update account set money = money - ? where id = ?', (money, a))
        db.execute('update account set money = money + ? where id = ?', (money, b))
        db.execute('insert into ledger values (?)', (number,))
        db.execute('commit')
        print(number, flush=True)


def audit(db):
    whole = db.execute('pragma integrity_check').fetchone()[0]
    there = db.execute('select count(*) from sqlite_master').fetchone()[0]
    money = db.execute('select sum(money) from account').fetchone()[0] if there else None
    if whole != 'ok':
        print('the database is damaged: ' + whole)
    elif money not in (None, ACCOUNTS * EACH):
        print(f'there are {money} of {ACCOUNTS * EACH}')
    else:
        print('ok')
        if there:
            print(*[number for (number,) in db.execute('select id from ledger order by id')])


command, directory = sys.argv[1:]
db = sqlite3.connect(os.path.join(directory, 'bank.db'), isolation_level=None)
try:
    {'keep': keep, 'audit': audit}[command](db)
except sqlite3.OperationalError:
    raise  # The disk is gone: nothing is known.
except sqlite3.DatabaseError as error:
    print('the database is damaged:', error)
